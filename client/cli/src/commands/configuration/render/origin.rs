//! Where the published files come from, so that another command or an unrelated cluster does not delete them.

use std::ffi::OsString;

use muster_client::api::Key;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The part of a command line that decides which files it publishes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Selection {
    pub(super) prefix: Key,
    /// The top-level names from `--only` or `--template`. If there are none, the names come from the keys.
    pub(super) names: Vec<String>,
    pub(super) has_templates: bool,
}

/// The contents of `..muster/origin`, in JSON. A directory of release 6.0 has no such file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    #[serde(flatten)]
    pub(super) selection: Selection,
    pub(super) cluster: Option<Uuid>,
    /// The last versions of unrelated clusters. Only a person deletes them.
    pub(super) kept: Vec<String>,
}

impl Selection {
    /// Returns one of the names that `earlier` has `published`, and that this command would delete, or would fill from
    /// another prefix.
    pub(super) fn find_lost_name<'a>(&self, earlier: &Self, published: &'a [OsString]) -> Option<&'a OsString> {
        let is_covered = |name: &OsString| match self.names.is_empty() {
            true => !earlier.has_templates,
            false => self.names.iter().any(|own| name == own.as_str()),
        };
        published.iter().find(|name| self.prefix != earlier.prefix || !is_covered(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_may_only_grow() {
        let parse = |command: &str| {
            let words = Vec::from_iter(command.split(' ').map(str::to_owned));
            let names = Vec::from_iter(words.iter().skip(2).cloned());
            Selection { prefix: words[0].as_str().into(), names, has_templates: command.contains("--template") }
        };
        for (earlier, published, next, lost) in [
            ("app/", "a b", "app/", None),
            ("app/", "a b", "certs/", Some("a")),
            ("app/", "", "certs/", None),
            ("app/", "a b", "app/ --only a", Some("b")),
            ("app/ --only a", "a", "app/", None),
            ("app/ --only a", "a", "certs/ --only a", Some("a")),
            ("app/ --template a", "a", "app/ --template a b", None),
            ("app/ --template a", "a", "app/ --template b", Some("a")),
            ("app/ --template a", "a", "app/", Some("a")),
        ] {
            let published = Vec::from_iter(published.split_whitespace().map(OsString::from));
            let found = parse(next).find_lost_name(&parse(earlier), &published);
            assert_eq!(found.and_then(|name| name.to_str()), lost, "{earlier}, then {next}");
        }
    }
}
