//! The `fill!` macro, which provides struct literal syntax for `#[non_exhaustive]` types.

/// Builds a struct with the syntax of a struct literal, even if the struct is `#[non_exhaustive]`
/// and defined in another crate.
///
/// The macro starts from a base value and then assigns the listed fields. The base is the
/// expression after `..`, which is evaluated first. Without `..`, the base is the type's default
/// value.
#[macro_export]
macro_rules! fill {
    ($name:ident { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut filled: $name = $base;
        $(filled.$field = $crate::fill!(@value $field $($value)?);)*
        filled
    }};
    ($name:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::fill!($name { $($field $(: $value)?,)* ..$name::default() })
    };
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
