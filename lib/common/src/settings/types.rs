//! The types of flags whose text is not an ordinary name. A flag's type decides [how it is checked](super::Kind).

use std::fmt;
use std::ops::Deref;

macro_rules! text_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub struct $name(pub String);

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(text)
            }
        }

        impl Deref for $name {
            type Target = str;

            fn deref(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

text_type! {
    /// The name of a cluster.
    ClusterName
}

text_type! {
    /// A path, or a URL that may stand for one.
    Location
}

text_type! {
    /// Text that is used exactly as given, such as a message or a shell command.
    Text
}
