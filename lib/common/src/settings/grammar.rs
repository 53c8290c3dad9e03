//! The grammar of settings, which is the same for flags, variables and the configuration file, in all programs and in
//! the client library. `client/testdata/settings.txt` has the cases.
//!
//! Only a shell removes quotes and expands `~` or `$HOME`. An environment file or a TOML file passes them on, and a node
//! would then start an empty cluster in a directory named `"data"`. So such text is refused.
//!
//! No error repeats a value, because a secret may have ended up in the wrong setting.

use std::ffi::OsStr;
use std::path::Path;

use super::{Setting, Source};
use crate::text;

/// What the value of a setting is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// On or off.
    Switch,
    /// A count, a size or a duration.
    Quantity,
    /// A time, an id, or one of a few words. Its parser refuses any other text.
    Strict,
    /// A name or an address.
    Name,
    /// Names or addresses with commas between them.
    List,
    /// The name of a cluster. Most mistakes in it are tolerated, because a cluster cannot be renamed.
    ClusterName,
    /// A file, a directory or an archive. A mistake in it is tolerated if there is data at that path.
    Path,
    /// A token, or `NAME[:PASSWORD]`.
    Login,
    /// A password, which may be any text.
    Password,
}

/// Who uses a setting. That decides whether a name that looks wrong can do harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A client or a registry, which creates and joins no cluster.
    Observer,
    /// A node that has never been a member.
    NewNode,
    /// A node that has been a member, perhaps with these very names.
    Member,
}

/// Why a value is probably not what its author meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum Mistake {
    #[error("it contains a control character, such as the carriage return of a Windows file")]
    Control,
    #[error("it begins or ends with a space")]
    Space,
    #[error("it begins or ends with a quote, which only a shell would have removed")]
    Quote,
    #[error("it contains a comment, which only a shell would have removed")]
    Comment,
    #[error("it contains `~` or `$`, which only a shell would have expanded")]
    Expansion,
}

impl Setting {
    /// Checks the value, or each item of a list. Returns a warning for a mistake that is tolerated.
    ///
    /// # Errors
    /// With the message for any other mistake.
    pub fn check(&self, kind: Kind, role: Role) -> Result<Option<String>, String> {
        let (text, label) = (self.value.to_string_lossy(), &self.label);
        let items = if kind == Kind::List { split_list(&text).collect() } else { vec![&*text] };
        if items.is_empty() {
            return Err(format!("{label} is empty except for commas; give it a value, or unset it"));
        }
        let mut warning = None;
        for mistake in items.into_iter().filter_map(|item| kind.find_mistake(item, &self.source)) {
            let exception = match (kind, mistake, role) {
                (Kind::Path, ..) if has_data(&self.value) => "because there is data at that path",
                // With `shop-${ENV}`, the nodes of staging and production would find each other.
                (Kind::ClusterName, Mistake::Comment | Mistake::Expansion, Role::NewNode) => {
                    let cure = "Write the name out. If a cluster really has this name, give it with --cluster";
                    return Err(format!("cannot use {label}: {mistake}. {cure}"));
                }
                (Kind::ClusterName, ..) if mistake != Mistake::Control => {
                    "which works only if a cluster has that name already"
                }
                // Such a name must not stop a rolling upgrade.
                (Kind::Name | Kind::List, Mistake::Comment | Mistake::Expansion, Role::Member) => {
                    "because this node is a member already"
                }
                _ => return Err(format!("cannot use {label}: {mistake}")),
            };
            warning = Some(format!("{label} looks wrong: {mistake}. Using it as it is, {exception}"));
        }
        Ok(warning)
    }
}

impl Kind {
    /// Returns the first mistake in `text`.
    pub fn find_mistake(self, text: &str, source: &Source) -> Option<Mistake> {
        let text = match self {
            Self::Switch | Self::Quantity | Self::Strict | Self::Password => return None,
            // This spelling is verbatim, so that a user with any name can log in.
            Self::Login if *source == Source::Flag && text.contains(':') => return None,
            Self::Login => trim_credential(text, source).split(':').next().unwrap_or_default(),
            Self::Name | Self::List | Self::ClusterName | Self::Path => text,
        };
        let is_at_either_end = |test: fn(char) -> bool| text.starts_with(test) || text.ends_with(test);
        let is_path = self == Self::Path;
        // `rack #3` is a plausible name. `= # ` is part of a secret, for which `FileError` has better advice.
        let begins_comment = |rest: &str| is_path || !rest.starts_with(|c: char| c.is_ascii_digit());
        let has_comment = text.split(" #").skip(1).any(begins_comment) && !text.contains("= # ");
        let begins_variable = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "_{(".contains(c));
        // A flag has passed through a shell already, so its `$` is deliberate. But no shell expands `--flag=~/data`.
        let has_variable = *source != Source::Flag && text.split('$').skip(1).any(begins_variable);

        if text.contains(char::is_control) {
            Some(Mistake::Control)
        } else if is_at_either_end(|c| c.is_whitespace() || c == '\u{feff}') {
            Some(Mistake::Space)
        } else if is_at_either_end(|c| "\"'`‘’“”".contains(c)) {
            Some(Mistake::Quote)
        } else if *source == Source::Variable && has_comment {
            Some(Mistake::Comment)
        } else if has_variable || (is_path && text.starts_with('~')) {
            Some(Mistake::Expansion)
        } else {
            None
        }
    }
}

/// Whether `location` is a file, or a directory with entries. An empty directory may be a mount point with a wrong name.
fn has_data(location: &OsStr) -> bool {
    let path = location.to_str().and_then(|url| url.strip_prefix("file://")).map_or(Path::new(location), Path::new);
    path.is_file() || path.read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

/// Returns the items of a list, which may have spaces around them and a comma at its end.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Drops the byte order mark and the final newline of a password or a token, unless it comes from a flag. A variable
/// often holds the contents of a file, such as a Kubernetes secret.
pub fn trim_credential<'a>(text: &'a str, source: &Source) -> &'a str {
    if *source == Source::Flag {
        return text;
    }
    text::without_final_newline(text.strip_prefix('\u{feff}').unwrap_or(text))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_mistake_in_a_path_is_tolerated_only_if_it_has_data() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data\r");
        let check = || Setting::of_flag("--data-dir", &path).check(Kind::Path, Role::NewNode);
        assert!(check().is_err());
        fs::create_dir(&path).unwrap();
        assert!(check().is_err());
        fs::write(path.join("format"), "").unwrap();
        assert!(check().unwrap().unwrap().starts_with("--data-dir looks wrong: it contains a control character"));
    }

    #[test]
    fn an_unexpanded_name_works_only_where_it_cannot_join_the_wrong_cluster() {
        for (kind, text, expected) in [
            (Kind::ClusterName, "shop-${ENV}", ["warning", "error", "warning"]),
            (Kind::ClusterName, "prod #main", ["warning", "error", "warning"]),
            (Kind::ClusterName, "\"prod\"", ["warning"; 3]),
            (Kind::ClusterName, "prod\r", ["error"; 3]),
            (Kind::Name, "$ZONE", ["error", "error", "warning"]),
            (Kind::Name, "\"a\"", ["error"; 3]),
            (Kind::List, "$A:1,'b:1'", ["error"; 3]),
            (Kind::Name, "rack #3", ["fine"; 3]),
        ] {
            let setting = Setting::of_variable("MUSTER_X", text.into());
            let outcomes = [Role::Observer, Role::NewNode, Role::Member].map(|role| match setting.check(kind, role) {
                Ok(None) => "fine",
                Ok(Some(_)) => "warning",
                Err(_) => "error",
            });
            assert_eq!(outcomes, expected, "{text}");
        }
    }
}
