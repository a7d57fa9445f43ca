//! Parses a YAML file in the way that etcd does.
//!
//! etcd's YAML library is a port of libyaml, and so is this one. Both accept byte order marks, UTF-16,
//! tabs after a colon and repeated keys, which stricter parsers reject.

use std::collections::BTreeMap;

use libyaml_safer::{EventData, Parser, ScalarStyle};

/// Maximum nesting depth. etcd's settings have three levels.
const DEPTH_MAX: usize = 100;

/// A YAML value. Scalars keep their text, because their type depends on the setting.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Yaml {
    Null,
    Text(String),
    List(Vec<Self>),
    /// Of several equal keys, the last one counts. Merge keys (`<<`) have been resolved.
    Map(BTreeMap<String, Self>),
}

struct Loader<'a> {
    parser: Parser<&'a [u8]>,
    anchors: BTreeMap<String, Yaml>,
}

impl Yaml {
    /// Parses the first document of a file.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let mut parser = Parser::new();
        parser.set_input(bytes);
        Ok(Loader { parser, anchors: BTreeMap::new() }.next_value(0)?.unwrap_or(Self::Null))
    }

    /// Returns `true` if a setting with this value counts as not set.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Null => true,
            Self::Text(text) => text.is_empty(),
            Self::List(list) => list.is_empty(),
            Self::Map(map) => map.is_empty(),
        }
    }

    /// Returns the text that the equivalent flag would have. A list becomes comma-separated. Returns
    /// `None` if the value has no such form.
    pub(super) fn to_flag(&self) -> Option<String> {
        match self {
            Self::Null => Some(String::new()),
            Self::Text(text) => Some(text.clone()),
            Self::List(list) => {
                Some(list.iter().map(Self::to_flag).collect::<Option<Vec<_>>>()?.join(","))
            }
            Self::Map(_) => None,
        }
    }

    /// Adds the entries of a merge key's value to `map`. In a list, the first mapping has precedence.
    fn merge_into(self, map: &mut BTreeMap<String, Self>) -> Result<(), String> {
        match self {
            Self::Map(entries) => map.extend(entries),
            Self::List(list) => {
                for entries in list.into_iter().rev() {
                    entries.merge_into(map)?;
                }
            }
            Self::Null | Self::Text(_) => return Err("the value of << must be a mapping".into()),
        }
        Ok(())
    }
}

impl Loader<'_> {
    /// Reads the next value. Returns `None` at the end of the enclosing list, mapping or file.
    fn next_value(&mut self, depth: usize) -> Result<Option<Yaml>, String> {
        if depth > DEPTH_MAX {
            return Err(format!("values are nested more than {DEPTH_MAX} levels deep"));
        }
        let (anchor, value) = match self.parser.parse().map_err(|error| error.to_string())?.data {
            EventData::StreamStart { .. } | EventData::DocumentStart { .. } => {
                return self.next_value(depth);
            }
            EventData::Alias { anchor } => {
                let value = self.anchors.get(&anchor).ok_or(format!("unknown anchor {anchor}"))?;
                (None, value.clone())
            }
            EventData::Scalar { anchor, value, style, tag, .. } => {
                let is_null = style == ScalarStyle::Plain
                    && tag.is_none_or(|tag| tag.ends_with(":null"))
                    && matches!(&*value, "" | "~" | "null" | "Null" | "NULL");
                (anchor, if is_null { Yaml::Null } else { Yaml::Text(value) })
            }
            EventData::SequenceStart { anchor, .. } => {
                let mut list = Vec::new();
                while let Some(item) = self.next_value(depth + 1)? {
                    list.push(item);
                }
                (anchor, Yaml::List(list))
            }
            EventData::MappingStart { anchor, .. } => {
                let mut map = BTreeMap::new();
                while let Some(key) = self.next_value(depth + 1)? {
                    let value = self.next_value(depth + 1)?.unwrap_or(Yaml::Null);
                    match key.to_flag().unwrap_or_default() {
                        key if key == "<<" => value.merge_into(&mut map)?,
                        key => map.extend([(key, value)]),
                    }
                }
                (anchor, Yaml::Map(map))
            }
            _ => return Ok(None),
        };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, value.clone());
        }
        Ok(Some(value))
    }
}
