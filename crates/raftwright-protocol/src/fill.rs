//! Struct expressions for types that are `#[non_exhaustive]`.

/// Evaluates a struct expression by assigning its fields, which other crates may do even if the type is
/// `#[non_exhaustive]`. The expression after `..` is evaluated first; without one, it is the default.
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
