//! Reads etcd's flags as etcd does: from the command line in the syntax of Go, from variables, or from a file.

use std::collections::BTreeMap;
use std::{fs, mem};

use yaml_rust2::{Yaml, YamlLoader};

use super::table::{self, SECURITY, Treatment};
use crate::errors::Problem;

/// Sections of the file, and the beginning of the names of their flags.
const SECTIONS: [(&str, &str); 4] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
];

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

impl Settings {
    /// Reads `-flag`, `--flag`, `--flag=VALUE` and `--flag VALUE`. A boolean never takes the next argument.
    pub(super) fn of_arguments(arguments: Vec<String>) -> Result<Self, Problem> {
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

    /// Adds the variables, reads the file if one is named, and refuses or notes the flags that are not honoured.
    pub(super) fn complete(
        &mut self,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<(), Problem> {
        let flags = self.given.clone();
        let mut conflict = None;
        for (variable, value) in variables.filter(|(_, value)| !value.is_empty()) {
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            let found = table::find(&name.to_ascii_lowercase().replace('_', "-"));
            match found.map(|flag| flag.0) {
                // Images of etcd set ETCD_VERSION for other purposes.
                None | Some("version") => self.ignore(&variable, "etcd has no such setting"),
                Some(name) if flags.contains_key(name) => conflict = Some((name, variable)),
                Some(name) => self.set(name, &value)?,
            }
        }
        match (self.text("config-file").map(str::to_owned), conflict) {
            (Some(file), _) => self.replace_by_file(&file)?,
            (None, Some((name, variable))) => {
                return Err(invalid(name, format!("{variable} is set too; remove one of them")));
            }
            (None, None) => {}
        }
        self.check_treatments()
    }

    fn ignore(&mut self, what: &str, why: &str) {
        self.notes.push(format!("{what} is ignored: {why}"));
    }

    fn check_treatments(&mut self) -> Result<(), Problem> {
        for (name, value) in self.given.clone() {
            let Some((_, values, row)) = table::find(name) else { continue };
            let is_harmless = value.is_empty() || values.split('|').any(|known| known == value);
            match row.treatment {
                Treatment::Ignored => self.ignore(&format!("--{name}"), row.text),
                Treatment::Refused if !is_harmless => {
                    let or = if values.is_empty() { "" } else { ", or set it to " };
                    return Err(Problem::usage(format!("--{name} is refused: {}", row.text))
                        .hint(format!("remove the flag{or}{values}")));
                }
                Treatment::Honoured | Treatment::Refused => {}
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
        for (name, value) in others.into_iter().filter(|(name, _)| *name != "config-file") {
            let is_security = SECURITY.iter().any(|row| row.flags().any(|flag| flag.0 == name));
            if is_security && self.text(name).unwrap_or_default() != value {
                return Err(invalid(name, format!("only {file} counts; move the setting there")));
            }
            self.ignore(&format!("--{name}"), "only the file of --config-file counts");
        }
        Ok(())
    }

    fn read_section(&mut self, section: &Yaml, prefix: Option<&str>) -> Result<(), Problem> {
        let keys = section.as_hash().ok_or_else(|| Problem::usage("expected lines KEY: VALUE"))?;
        for (key, value) in keys.iter().filter(|(_, value)| !value.is_null()) {
            let key = key.as_str().unwrap_or_default();
            let name = match (prefix.unwrap_or_default(), key) {
                ("", "allowed-cn" | "allowed-hostname") => format!("client-cert-{key}"),
                ("peer-", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
                (prefix, _) => format!("{prefix}{}", key.trim_start_matches(prefix)),
            };
            match (SECTIONS.iter().find(|section| section.0 == key), text_of(value)) {
                (Some((_, prefix)), _) => self.read_section(value, Some(prefix))?,
                (_, Some(text)) if text.is_empty() => {}
                // An unknown key in a section may be about security.
                _ if prefix.is_none() && table::find(&name).is_none() => {
                    self.ignore(&format!("{key} in the file"), "etcd has no such setting");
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
