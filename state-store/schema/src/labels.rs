//! Declares enums whose variants appear by name in metrics, logs or the admin API.

/// Declares an enum from a table with each variant's label and description. Labels are public and must never change.
#[macro_export]
macro_rules! labels {
    ($(#[$meta:meta])* $visibility:vis enum $name:ident {
        $($(#[$attribute:meta])* $variant:ident $(= $value:literal)? $label:literal $help:literal;)*
    }) => {
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        $(#[$meta])*
        $visibility enum $name {
            $(#[doc = $help] $(#[$attribute])* $variant $(= $value)?,)*
        }

        #[allow(dead_code)]
        impl $name {
            /// All variants, in the order of their declaration.
            pub const ALL: &[$name] = &[$($name::$variant,)*];

            /// The label and the description of each variant.
            pub const LABELS: &[(&str, &str)] = &[$(($label, $help),)*];

            /// The variant's label.
            pub const fn label(self) -> &'static str {
                match self { $($name::$variant => $label,)* }
            }

            /// The variant's description.
            pub const fn help(self) -> &'static str {
                match self { $($name::$variant => $help,)* }
            }
        }
    };
}
