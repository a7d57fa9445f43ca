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

use yaml_rust2::{Yaml, YamlLoader};

use super::table::{self, Treatment};
use crate::errors::Problem;

/// The sections of the YAML file, each with the prefix that turns its keys into flag names.
const SECTIONS: [(&str, &str); 4] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
];

const EXPERIMENTAL: &str = "ETCD_EXPERIMENTAL_";

const ONLY_THE_FILE: &str = "--config-file overrides all other flags and variables";

/// The flags that the operator has set, keyed by their names in the flag table.
#[derive(Debug, Default)]
pub(super) struct Settings {
    given: BTreeMap<&'static str, String>,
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

pub(super) fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("'{text}' is not a number in the allowed range"))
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
        let unknown = || invalid(name, "unknown flag (not in etcd 3.5 to 3.7)");
        let (name, values, _) = table::find(name).ok_or_else(unknown)?;
        let value = match &*value.to_ascii_lowercase() {
            _ if !is_boolean(values) => value,
            "1" | "t" | "true" | "yes" | "on" => "true",
            "0" | "f" | "false" | "no" | "off" => "false",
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
            Some((name, _, row)) if row.treatment == Treatment::Ignored => {
                self.given.entry(name).or_insert_with(|| value.into());
            }
            Some((name, ..)) if !self.given.contains_key(name) => self.set(name, value)?,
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
        let text = fs::read_to_string(file).map_err(|error| failed(&error))?;
        let documents = YamlLoader::load_from_str(&text).map_err(|error| failed(&error))?;
        if let Some(document) = documents.first() {
            self.read_section(document, None).map_err(|problem| failed(&problem))?;
        }
        for name in others.into_keys().filter(|name| *name != "config-file") {
            self.warn_ignored(name, ONLY_THE_FILE);
        }
        Ok(())
    }

    /// Reads one YAML mapping. `prefix` comes from [`SECTIONS`], and is `None` at the top level of
    /// the file.
    fn read_section(&mut self, section: &Yaml, prefix: Option<&str>) -> Result<(), Problem> {
        let keys = section
            .as_hash()
            .ok_or_else(|| Problem::usage("expected lines of the form KEY: VALUE"))?;
        for (key, value) in keys.iter().filter(|(_, value)| !value.is_null()) {
            // etcd matches keys case-insensitively.
            let key = &*key.as_str().unwrap_or_default().to_ascii_lowercase();
            if key == "<<" {
                // YAML's merge key must be supported, because it may pull in security settings. In
                // a list of mappings the first has precedence, so read it last.
                let merged = value.as_vec().map_or(std::slice::from_ref(value), Vec::as_slice);
                for mapping in merged.iter().rev() {
                    self.read_section(mapping, prefix)?;
                }
                continue;
            }
            let name = match (prefix.unwrap_or_default(), key) {
                ("", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
                ("peer-", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
                (prefix, _) => format!("{prefix}{}", key.trim_start_matches(prefix)),
            };
            match (SECTIONS.iter().find(|section| section.0 == key), text_of(value)) {
                (Some((_, prefix)), _) => self.read_section(value, Some(prefix))?,
                (_, Some(text)) if text.is_empty() => {}
                _ if table::find(&name).is_none() => {
                    self.warn(format!("{key} in the file is ignored: etcd has no such setting"));
                }
                (_, Some(text)) => self.set(&name, &text)?,
                (_, None) => return Err(invalid(&name, "expected a single value or a list")),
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

    /// Parses a comma-separated list. Returns an empty list if the flag has no value.
    pub(super) fn list<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Vec<T>, Problem> {
        let parse = |text: &str| text.split(',').map(str::trim).map(&parse).collect();
        self.parse(name, parse).map(Option::unwrap_or_default)
    }
}

/// Converts a YAML value to the text that the equivalent flag would have. A list becomes
/// comma-separated. Returns `None` if the value has no such form.
fn text_of(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(is_on) => Some(is_on.to_string()),
        Yaml::Array(list) => Some(list.iter().map(text_of).collect::<Option<Vec<_>>>()?.join(",")),
        _ => None,
    }
}
