//! Environment variables for options that both syntaxes share.
//!
//! The parser does not read them, because it would treat a variable as a classic flag, and classic
//! flags are not allowed together with a subcommand.

use std::env;

use crate::errors::Problem;
use crate::values::parse_boolean_variable;

/// Returns `true` if a variable that replaces a flag without a value is set to true.
pub(crate) fn is_on(name: &str) -> Result<bool, Problem> {
    Ok(or_variable(None, name, parse_boolean_variable)?.unwrap_or(false))
}

/// Returns `given`, or else the value of an environment variable, unless that is unset or empty.
pub(crate) fn or_variable<T>(
    given: Option<T>,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Problem> {
    let text = env::var_os(name).filter(|text| given.is_none() && !text.is_empty());
    let Some(text) = text else { return Ok(given) };
    let text = text.to_string_lossy();
    let problem = |why| Problem::usage(format!("{name}='{text}' in the environment: {why}"));
    parse(&text).map(Some).map_err(problem)
}
