//! Reads etcd's flags from the same sources as etcd: the command line (in Go's flag syntax),
//! `ETCD_*` environment variables, or a YAML file.
//!
//! For example, these three are equivalent:
//!
//! ```text
//! command line   --peer-cert-file=a.pem
//! environment    ETCD_PEER_CERT_FILE=a.pem
//! YAML file      peer-transport-security:
//!                  cert-file: a.pem
//! ```
//!
//! If a file is given, all other flags and variables are ignored with a warning. Otherwise flags
//! and variables are combined, and it is an error to set a supported flag in both ways.

use std::collections::BTreeMap;
use std::{fs, mem};

use super::own_flags;
use super::table::{self, Treatment};
use super::yaml::Yaml;
use crate::errors::Problem;

/// The sections of the YAML file, each with the prefix that turns its keys into flag names.
///
/// etcd also reads two internal structures, which are the only place for a revocation list in a file.
const SECTIONS: [(&str, &str); 6] = [
    ("clienttlsinfo", "client-info-"),
    ("peertlsinfo", "peer-info-"),
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
];

/// The keys of the two sections about TLS. etcd reads these settings nowhere else in the file.
const TLS_KEYS: [&str; 10] = [
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "auto-tls",
    "allowed-cn",
    "allowed-hostname",
    "skip-client-san-verification",
];

const EXPERIMENTAL: &str = "ETCD_EXPERIMENTAL_";

const ONLY_THE_FILE: &str = "--config-file overrides all other flags and variables";

/// The flags that the operator has set, keyed by their names in the flag table.
#[derive(Debug, Default)]
pub(super) struct Settings {
    given: BTreeMap<&'static str, String>,
    /// The exact values of the allowed names that came from the file.
    from_file: BTreeMap<&'static str, Yaml>,
    /// Messages about the flags, which are logged when the server starts.
    pub(super) notes: Vec<String>,
}

/// Returns `true` if a flag with these values in the flag table is a boolean.
fn is_boolean(values: &str) -> bool {
    values.starts_with("true") || values.starts_with("false")
}

/// Returns a usage error for the flag `name`.
pub(super) fn invalid(name: &str, why: impl std::fmt::Display) -> Problem {
    Problem::usage(format!("--{name}: {why}")).hint("for usage, run: etcd --help")
}

/// Returns the flag that a key of the YAML file sets, or why etcd ignores the key. `prefix` comes
/// from [`SECTIONS`], and is `None` at the top level of the file.
fn flag_of_key(key: &str, prefix: Option<&str>) -> Result<&'static str, &'static str> {
    const UNKNOWN: &str = "etcd has no such setting";
    let name = match (prefix, key) {
        (Some(info @ ("client-info-" | "peer-info-")), _) => match key {
            "crlfile" => info.replace("info-", "crl-file"),
            "allowedcn" => info.replace("info-", "cert-allowed-cn"),
            "allowedhostname" => info.replace("info-", "cert-allowed-hostname"),
            _ => return Err(UNKNOWN),
        },
        (Some("" | "peer-"), _) if !TLS_KEYS.contains(&key) => return Err(UNKNOWN),
        (Some(""), "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
        (Some("peer-"), "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
        (Some(prefix), _) => format!("{prefix}{key}"),
        (None, _) if TLS_KEYS.contains(&key.strip_prefix("peer-").unwrap_or(key)) => {
            return Err(
                "etcd reads it only in client-transport-security or peer-transport-security",
            );
        }
        (None, _) if key.contains("cert-allowed") || key.contains("crl") => return Err(UNKNOWN),
        (None, _) => key.into(),
    };
    match table::find(&name) {
        None | Some(("version" | "help" | "h" | "config-file" | "proxy", ..)) => Err(UNKNOWN),
        Some((name, ..)) => Ok(name),
    }
}

impl Settings {
    /// Parses the command line. Accepts `-flag`, `--flag`, `--flag=VALUE` and `--flag VALUE`. As in
    /// Go, a boolean flag never consumes the next argument.
    pub(super) fn of_arguments(arguments: Vec<String>) -> Result<Self, Problem> {
        if let Some(name @ ("grpc-proxy" | "gateway")) = arguments.first().map(String::as_str) {
            return Err(Problem::usage(format!(
                "{name} is not supported: this binary only implements the etcd server"
            ))
            .hint(format!("run {name} with etcd's own binary; it works in front of this server")));
        }
        let mut settings = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            if argument == "--" && arguments.as_slice().is_empty() {
                break;
            }
            let Some(flag) = argument.strip_prefix("--").or(argument.strip_prefix('-')) else {
                return Err(Problem::usage(format!("'{argument}' is not a flag"))
                    .hint("use an equals sign to set a boolean flag: --flag=false"));
            };
            let (name, value) = match flag.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (flag, None),
            };
            let value = match (value, table::find(name)) {
                (Some(value), _) => value.to_owned(),
                (None, Some((_, values, _))) if !is_boolean(values) => {
                    arguments.next().ok_or_else(|| invalid(name, "requires a value"))?
                }
                (None, _) => "true".to_owned(),
            };
            settings.set(name, &value)?;
        }
        Ok(settings)
    }

    /// Stores the value of a flag. Boolean values are normalized to `true` or `false`.
    fn set(&mut self, name: &str, value: &str) -> Result<(), Problem> {
        let unknown = || {
            let problem = invalid(name, "unknown flag (not in etcd 3.5 to 3.7)");
            match own_flags::replacement(name) {
                Some(other) => problem.hint(format!("with etcd's flags, set {other} instead")),
                None => problem,
            }
        };
        let (name, values, _) = table::find(name).ok_or_else(unknown)?;
        let value = match &*value.to_ascii_lowercase() {
            _ if !is_boolean(values) => value,
            "1" | "t" | "true" | "y" | "yes" | "on" => "true",
            "0" | "f" | "false" | "n" | "no" | "off" => "false",
            _ if table::is_ignored(name) => value,
            _ => return Err(invalid(name, "must be true or false")),
        };
        self.given.insert(name, value.to_owned());
        Ok(())
    }

    /// Unsets `--dry-run`, and returns whether it was on.
    pub(super) fn take_dry_run(&mut self) -> bool {
        self.given.remove("dry-run").is_some_and(|value| value == "true")
    }

    /// Adds the settings from the environment, or replaces all settings with those in the
    /// configuration file if one is given. Then checks for unsupported flags, which cause an error
    /// or a log message.
    pub(super) fn complete(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(), Problem> {
        let mut variables: Vec<_> = variables
            .filter(|(name, value)| name.starts_with("ETCD_") && !value.is_empty())
            .collect();
        // Process experimental names last, so that the stable name of a setting takes precedence.
        variables.sort_by_key(|(name, _)| name.starts_with(EXPERIMENTAL));
        let position = variables.iter().position(|(name, _)| name == "ETCD_CONFIG_FILE");
        let file_from_variable = position.map(|at| variables.remove(at).1);

        match self.text("config-file").map(str::to_owned).or(file_from_variable) {
            Some(file) => {
                self.replace_by_file(&file)?;
                for (variable, _) in variables {
                    self.warn(format!("{variable} is ignored: {ONLY_THE_FILE}"));
                }
            }
            None => {
                for (name, value) in &variables {
                    self.add_variable(name, value)?;
                }
            }
        }
        self.check_treatments()
    }

    /// Adds one `ETCD_*` variable. A variable that etcd 3.7 does not read is never an error.
    fn add_variable(&mut self, variable: &str, value: &str) -> Result<(), Problem> {
        let flag = variable["ETCD_".len()..].to_ascii_lowercase().replace('_', "-");
        let is_upper_case = !variable.contains(|c: char| c.is_ascii_lowercase() || c == '-');
        match table::find(&flag).filter(|_| is_upper_case) {
            // etcd's container images set ETCD_VERSION for unrelated purposes. The proxy was
            // removed from etcd along with the v2 API.
            None | Some(("version" | "help" | "h" | "proxy", ..)) => {
                self.ignore(variable, "etcd has no such setting")
            }
            Some((name, ..)) if !self.given.contains_key(name) => self.set(name, value)?,
            Some((name, ..)) if table::is_ignored(name) => {}
            Some((name, ..)) if variable.starts_with(EXPERIMENTAL) => {
                self.ignore(variable, &format!("--{name} is also set"));
            }
            Some((name, ..)) => {
                return Err(invalid(name, format!("{variable} is also set; remove one of them")));
            }
        }
        Ok(())
    }

    fn ignore(&mut self, what: &str, why: &str) {
        self.notes.push(format!("{what} is ignored: {why}"));
    }

    pub(super) fn warn(&mut self, text: String) {
        self.notes.push(format!("warning: {text}"));
    }

    fn warn_ignored(&mut self, name: &str, why: &str) {
        self.warn(format!("--{name} is ignored: {why}"));
    }

    /// Unsets each of the given flags that is set, and logs a warning with the reason.
    pub(super) fn ignore_any(&mut self, names: &[&str], why: &str) {
        for name in names {
            if self.is_given(name) {
                self.given.remove(*name);
                self.warn_ignored(name, why);
            }
        }
    }

    /// Logs each ignored flag, and returns an error for the first refused flag.
    fn check_treatments(&mut self) -> Result<(), Problem> {
        for (name, value) in self.given.clone() {
            let Some((_, values, row)) = table::find(name) else { continue };
            let is_harmless = value.is_empty() || values.split('|').any(|known| known == value);
            match row.treatment {
                Treatment::Ignored if row.warns && !is_harmless => {
                    self.warn_ignored(name, row.text)
                }
                Treatment::Ignored => self.ignore(&format!("--{name}"), row.text),
                Treatment::Refused if !is_harmless => {
                    let or = if values.is_empty() { "" } else { ", or set it to " };
                    return Err(Problem::usage(format!("--{name} is not supported: {}", row.text))
                        .hint(format!("remove the flag{or}{values}")));
                }
                Treatment::Supported | Treatment::Refused => {}
            }
        }
        Ok(())
    }

    /// Discards the command-line flags and reads the settings from a YAML file instead.
    fn replace_by_file(&mut self, file: &str) -> Result<(), Problem> {
        let others = mem::take(&mut self.given);
        let failed = |why: &dyn std::fmt::Display| invalid("config-file", format!("{file}: {why}"));
        let bytes = fs::read(file).map_err(|error| failed(&error))?;
        let document = Yaml::parse(&bytes).map_err(|error| failed(&error))?;
        self.read_section(&document, None).map_err(|problem| failed(&problem))?;
        for name in others.into_keys().filter(|name| *name != "config-file") {
            self.warn_ignored(name, ONLY_THE_FILE);
        }
        Ok(())
    }

    /// Reads one YAML mapping. `prefix` is as for [`flag_of_key`].
    fn read_section(&mut self, section: &Yaml, prefix: Option<&str>) -> Result<(), Problem> {
        let mut keys = match section {
            Yaml::Null => Vec::new(),
            Yaml::Map(keys) => Vec::from_iter(keys),
            _ => return Err(Problem::usage("expected lines of the form KEY: VALUE")),
        };
        // Read experimental names first, so that the stable name of a setting takes precedence.
        keys.sort_by_key(|(key, _)| !key.starts_with("experimental-"));
        for (key, value) in keys {
            // etcd matches keys case-insensitively.
            let key = key.to_ascii_lowercase();
            let inner = SECTIONS.iter().find(|(name, _)| prefix.is_none() && *name == key);
            match (inner, flag_of_key(&key, prefix), value.to_flag()) {
                (_, Ok(name), Some(text)) if name.contains("allowed") && !value.is_empty() => {
                    // Even an empty name in a list is a restriction.
                    self.set(name, &format!("[{text}]"))?;
                    self.from_file.insert(name, value.clone());
                }
                (.., Some(text)) if text.is_empty() => {}
                (Some((_, prefix)), ..) => self.read_section(value, Some(prefix))?,
                (_, Err(why), _) => self.warn(format!("{key} in the file is ignored: {why}")),
                (_, Ok(name), Some(text)) => self.set(name, &text)?,
                (_, Ok(name), None) if table::is_ignored(name) => self.set(name, "{}")?,
                (_, Ok(name), None) => {
                    return Err(invalid(name, "expected a single value or a list"));
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if the operator has set the flag to something other than `false` or the empty
    /// string.
    pub(super) fn is_given(&self, name: &str) -> bool {
        self.given.get(name).is_some_and(|value| !value.is_empty() && value != "false")
    }

    /// Returns the value of a flag, or its default if it is not set. Returns `None` if both are
    /// empty.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        if let Some(given) = self.given.get(name)
            && !given.is_empty()
        {
            return Some(given.as_str());
        }
        let (_, default, _) = table::find(name)?;
        if default.is_empty() { None } else { Some(default) }
    }

    /// Returns `true` if a boolean flag is true, either explicitly or by default.
    pub(super) fn is_on(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    /// Parses the value that [`Self::text`] returns. An error includes the flag's name.
    pub(super) fn parse<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Problem> {
        self.text(name).map(parse).transpose().map_err(|why| invalid(name, why))
    }

    /// Returns a list of names that a certificate may have. In a file, a name may contain commas.
    pub(super) fn names(&self, name: &str) -> Result<Vec<String>, Problem> {
        match self.from_file.get(name).filter(|_| self.is_given(name)) {
            Some(Yaml::List(names)) => Ok(names.iter().filter_map(Yaml::to_flag).collect()),
            Some(single) => Ok(single.to_flag().into_iter().collect()),
            None => self.list(name, |item| Ok(item.into())),
        }
    }

    /// Parses a comma-separated list. Empty items are skipped, because templates often leave a
    /// comma at the end.
    pub(super) fn list<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Vec<T>, Problem> {
        let parse = |text: &str| {
            text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(&parse).collect()
        };
        self.parse(name, parse).map(Option::unwrap_or_default)
    }
}

/// Accepts any text. Use it with [`Settings::list`] for a list of plain strings.
pub(super) fn owned(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

/// Returns an error for the first of these flags that is set.
pub(super) fn reject_any(settings: &Settings, names: &[&str], why: &str) -> Result<(), Problem> {
    match names.iter().find(|name| settings.is_given(name)) {
        Some(name) => Err(invalid(name, why)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_its_restrictions_on_certificates() {
        let file = "ClientTLSInfo: {CRLFile: revoked.pem}\n\
                    client-transport-security: {allowed-cn: ['Doe, John'], allowed-hostname: []}\n\
                    peer-transport-security: {allowed-cn: ['']}";
        let mut settings = Settings::default();
        settings.read_section(&Yaml::parse(file.as_bytes()).unwrap(), None).unwrap();
        assert_eq!(settings.text("client-crl-file"), Some("revoked.pem"));
        assert_eq!(settings.names("client-cert-allowed-cn").unwrap(), ["Doe, John"]);
        assert!(!settings.is_given("client-cert-allowed-hostname"));
        assert_eq!(settings.names("peer-cert-allowed-cn").unwrap(), [""]);
    }
}
