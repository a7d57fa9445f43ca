//! Reads etcd's flags as etcd does: from the command line in the syntax of Go, from variables, or from a file.

use std::collections::BTreeMap;
use std::{fs, mem};

use yaml_rust2::{Yaml, YamlLoader};

use super::table::{self, Treatment};
use crate::errors::Problem;

/// Sections of the file, and the beginning of the names of their flags.
const SECTIONS: [(&str, &str); 4] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
];

const EXPERIMENTAL: &str = "ETCD_EXPERIMENTAL_";

const ONLY_THE_FILE: &str = "only the file of --config-file counts";

/// The flags that are given, by their names in the table.
#[derive(Debug, Default)]
pub(super) struct Settings {
    given: BTreeMap<&'static str, String>,
    /// Lines for the log.
    pub(super) notes: Vec<String>,
}

fn is_boolean(values: &str) -> bool {
    values.starts_with("true") || values.starts_with("false")
}

/// Returns the error for the value of a flag.
pub(super) fn invalid(name: &str, why: impl std::fmt::Display) -> Problem {
    Problem::usage(format!("--{name}: {why}")).hint("etcd --help describes the flags")
}

pub(super) fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("'{text}' is not a number in the allowed range"))
}

impl Settings {
    /// Reads `-flag`, `--flag`, `--flag=VALUE` and `--flag VALUE`. A boolean never takes the next argument.
    pub(super) fn of_arguments(arguments: Vec<String>) -> Result<Self, Problem> {
        if let Some(name @ ("grpc-proxy" | "gateway")) = arguments.first().map(String::as_str) {
            return Err(Problem::usage(format!(
                "this program is only the server, and has no {name}"
            ))
            .hint(format!("run {name} with etcd's own binary; it works in front of this server")));
        }
        let mut settings = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let Some(flag) = argument.strip_prefix("--").or(argument.strip_prefix('-')) else {
                return Err(Problem::usage(format!("'{argument}' is not a flag"))
                    .hint("the value of a boolean needs an equals sign: --flag=false"));
            };
            let (name, value) = flag.split_once('=').map_or((flag, None), |(n, v)| (n, Some(v)));
            let value = match (value, table::find(name)) {
                (Some(value), _) => value.to_owned(),
                (None, Some((_, values, _))) if !is_boolean(values) => {
                    arguments.next().ok_or_else(|| invalid(name, "it needs a value"))?
                }
                (None, _) => "true".to_owned(),
            };
            settings.set(name, &value)?;
        }
        Ok(settings)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), Problem> {
        let unknown = || invalid(name, "etcd 3.5 to 3.7 has no such flag");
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

    /// Adds the variables, reads the file if one is named, and refuses or notes the flags that are not supported.
    pub(super) fn complete(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(), Problem> {
        let mut variables: Vec<_> = variables
            .filter(|(name, value)| name.starts_with("ETCD_") && !value.is_empty())
            .collect();
        // The stable name of a setting wins over its experimental one.
        variables.sort_by_key(|(name, _)| name.starts_with(EXPERIMENTAL));
        let named = variables.iter().position(|(name, _)| name == "ETCD_CONFIG_FILE");
        let named = named.map(|at| variables.remove(at).1);
        match self.text("config-file").map(str::to_owned).or(named) {
            Some(file) => {
                self.replace_by_file(&file)?;
                for (variable, _) in variables {
                    self.warn(format!("{variable} is ignored: {ONLY_THE_FILE}"));
                }
            }
            None => {
                variables.iter().try_for_each(|(name, value)| self.add_variable(name, value))?
            }
        }
        self.check_treatments()
    }

    /// A variable that etcd 3.7 does not read never keeps the server from starting.
    fn add_variable(&mut self, variable: &str, value: &str) -> Result<(), Problem> {
        let flag = variable["ETCD_".len()..].to_ascii_lowercase().replace('_', "-");
        let is_upper_case = !variable.contains(|c: char| c.is_ascii_lowercase() || c == '-');
        match table::find(&flag).filter(|_| is_upper_case) {
            // Images of etcd set ETCD_VERSION for other purposes. The proxy has left etcd with the v2 API.
            None | Some(("version" | "help" | "h" | "proxy", ..)) => {
                self.ignore(variable, "etcd has no such setting")
            }
            Some((name, _, row)) if row.treatment == Treatment::Ignored => {
                self.given.entry(name).or_insert_with(|| value.into());
            }
            Some((name, ..)) if !self.given.contains_key(name) => self.set(name, value)?,
            Some((name, ..)) if variable.starts_with(EXPERIMENTAL) => {
                self.ignore(variable, &format!("--{name} is set too"));
            }
            Some((name, ..)) => {
                return Err(invalid(name, format!("{variable} is set too; remove one of them")));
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

    /// Forgets those of these flags that are given, with a warning for each.
    pub(super) fn ignore_any(&mut self, names: &[&str], why: &str) {
        for name in names {
            if self.is_given(name) {
                self.given.remove(*name);
                self.warn_ignored(name, why);
            }
        }
    }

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
                    return Err(Problem::usage(format!("--{name} is refused: {}", row.text))
                        .hint(format!("remove the flag{or}{values}")));
                }
                Treatment::Supported | Treatment::Refused => {}
            }
        }
        Ok(())
    }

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

    fn read_section(&mut self, section: &Yaml, prefix: Option<&str>) -> Result<(), Problem> {
        let keys = section.as_hash().ok_or_else(|| Problem::usage("expected lines KEY: VALUE"))?;
        for (key, value) in keys.iter().filter(|(_, value)| !value.is_null()) {
            // etcd finds a key in any case of letters.
            let key = &*key.as_str().unwrap_or_default().to_ascii_lowercase();
            if key == "<<" {
                // YAML's merge key may bring settings about security. Of a list, the first mapping has precedence.
                let merged = value.as_vec().map_or(std::slice::from_ref(value), Vec::as_slice);
                merged.iter().rev().try_for_each(|mapping| self.read_section(mapping, prefix))?;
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
                (_, text) => {
                    self.set(&name, &text.ok_or_else(|| invalid(&name, "not a value"))?)?
                }
            }
        }
        Ok(())
    }

    pub(super) fn is_given(&self, name: &str) -> bool {
        self.given.get(name).is_some_and(|value| !value.is_empty() && value != "false")
    }

    /// Returns the value of a flag, or else its default.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        let given = self.given.get(name).map(String::as_str).filter(|text| !text.is_empty());
        given.or_else(|| Some(table::find(name)?.1)).filter(|text| !text.is_empty())
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.text(name) == Some("true")
    }

    pub(super) fn parse<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Problem> {
        self.text(name).map(parse).transpose().map_err(|why| invalid(name, why))
    }

    /// Parses the elements of a list, which commas separate.
    pub(super) fn list<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Vec<T>, Problem> {
        let parse = |text: &str| text.split(',').map(str::trim).map(&parse).collect();
        self.parse(name, parse).map(Option::unwrap_or_default)
    }
}

/// Returns a value of the file as that of a flag.
fn text_of(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        Yaml::Boolean(is_on) => Some(is_on.to_string()),
        Yaml::Array(list) => Some(list.iter().map(text_of).collect::<Option<Vec<_>>>()?.join(",")),
        _ => None,
    }
}
