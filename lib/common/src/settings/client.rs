//! Decides which cluster a client uses, and as whom. The command line and the Rust library call this resolver, and the
//! Python library follows the same cases, in `client/testdata/sources.txt` and `addresses.txt`.
//!
//! The sources count in this order: flags or code, the file in `--config`, the variables, the file in `MUSTER_CONFIG`.
//! Settings that belong together come from the first source that has any of them:
//!
//! | group | settings | within one source |
//! |---|---|---|
//! | addresses | `endpoint`, `registry-address` | both count |
//! | certificate | `profile`, `cert`, `secret` | the first wins |
//! | login | `user`, `token-file`, `token` | the first wins |
//!
//! - The environment never overrides an explicit choice. It only fills in what that choice leaves open.
//! - A context leaves nothing open. Nor does a file in `--config` with addresses and an identity, except for a password.
//! - A node prefers a login to a certificate, so a login could silently replace the certificate of an earlier source. That
//!   is refused if the certificate was an explicit choice.

use std::fmt::Display;
use std::path::Path;
use std::str::FromStr;

use super::{Kind, Layer, Role, Setting, Source, Sources, Variables, context};
use super::{read_credential_file, split_list, trim_credential};

/// The key, the variable and the kind of each setting that the command line shares with the libraries.
pub const CLIENT_SETTINGS: [(&str, &str, Kind); 19] = [
    ("config", "MUSTER_CONFIG", Kind::Path),
    ("context", "MUSTER_CONTEXT", Kind::Strict),
    ("endpoint", "MUSTER_ENDPOINT", Kind::List),
    ("registry-address", "MUSTER_REGISTRY_ADDRESS", Kind::List),
    ("cluster", "MUSTER_CLUSTER", Kind::ClusterName),
    ("ca", "MUSTER_CA", Kind::Path),
    ("profile", "MUSTER_PROFILE_DIR", Kind::Path),
    ("cert", "MUSTER_CERT", Kind::Path),
    ("cert-key", "MUSTER_CERT_KEY", Kind::Path),
    ("secret", "MUSTER_SECRET", Kind::Path),
    ("user", "MUSTER_USER", Kind::Login),
    ("token-file", "MUSTER_TOKEN_FILE", Kind::Path),
    ("token", "MUSTER_TOKEN", Kind::Login),
    ("password-file", "MUSTER_PASSWORD_FILE", Kind::Path),
    ("password", "MUSTER_PASSWORD", Kind::Password),
    ("no-discovery", "MUSTER_NO_DISCOVERY", Kind::Switch),
    ("timeout", "MUSTER_TIMEOUT", Kind::Quantity),
    ("consistency", "MUSTER_CONSISTENCY", Kind::Strict),
    ("output", "MUSTER_OUTPUT", Kind::Strict),
];

/// The settings that lead to a cluster.
pub const ADDRESSES: [&str; 2] = ["endpoint", "registry-address"];
/// The settings that say who a client is, and which servers it trusts.
pub const CREDENTIALS: [&str; 10] =
    ["ca", "profile", "cert", "cert-key", "secret", "user", "token-file", "token", "password-file", "password"];

const CERTIFICATES: [&str; 4] = ["profile", "cert", "cert-key", "secret"];
/// The settings that name a user, or have a token.
pub const LOGINS: [&str; 3] = ["user", "token-file", "token"];
pub(super) const PASSWORDS: [&str; 2] = ["password-file", "password"];
/// The settings that select nothing. They keep the usual order, so that a variable can change them for one command.
const PREFERENCES: [&str; 4] = ["no-discovery", "timeout", "consistency", "output"];

/// The settings that a client uses, each with its source. All of them have been checked.
#[derive(Debug, Clone, Default)]
pub struct ClientSettings {
    chosen: Layer,
    /// Why the login cannot be used. A command that needs none, such as a health check, still works.
    conflict: Option<String>,
    warnings: Vec<String>,
    sources: Sources,
}

/// A login as the user has given it.
pub enum LoginText {
    /// A name, and its password unless no source has one.
    User(String, Option<String>),
    /// A token.
    Token(String),
}

/// Returns whether `key` is an address, the cluster's name or a credential.
pub fn selects_cluster_or_user(key: &str) -> bool {
    key == "cluster" || ADDRESSES.contains(&key) || CREDENTIALS.contains(&key)
}

fn find_kind(key: &str) -> Option<Kind> {
    CLIENT_SETTINGS.iter().find(|(known, ..)| *known == key).map(|(.., kind)| *kind)
}

/// Returns the kind of a key in a client's file. A file cannot name a context, which would make that a default.
pub fn kind_of_client_key(key: &str) -> Option<Kind> {
    if matches!(key, "config" | "context") { None } else { find_kind(key) }
}

impl Sources {
    /// Reads a client's variables, and the file that `flags` or the variables name.
    ///
    /// # Errors
    /// If that file cannot be used.
    pub fn of_client(flags: Layer, variables: Variables<'_>) -> Result<Self, String> {
        let read =
            |(key, name, _): &(&str, &str, Kind)| Some(((*key).to_owned(), Setting::read_variable(name, variables)?));
        let mut this = Self {
            flags,
            variables: CLIENT_SETTINGS.iter().filter_map(read).collect(),
            file: Layer::new(),
            context_directory: context::find_directory(variables),
        };
        this.read_file(kind_of_client_key)?;
        Ok(this)
    }

    /// Like [`Self::first`], in the order for the settings that select a cluster or a user.
    pub fn first_for_client(&self, key: &str) -> Option<Setting> {
        self.order_for_client().iter_mut().find_map(|layer| layer.remove(key))
    }

    /// Returns the layers that may select a cluster or a user, in their order of precedence.
    fn order_for_client(&self) -> [Layer; 3] {
        let (flags, mut variables, mut file) = (self.flags.clone(), self.variables.clone(), self.file.clone());
        let is_explicit = |layer: &Layer, keys: &[&str]| {
            keys.iter().any(|key| layer.get(*key).is_some_and(|setting| setting.source.is_explicit()))
        };
        // Such a file describes one cluster completely, so whatever is exported belongs to another.
        if is_explicit(&file, &ADDRESSES) && (is_explicit(&file, &CERTIFICATES) || is_explicit(&file, &LOGINS)) {
            variables.retain(|key, _| PASSWORDS.contains(&key.as_str()));
        }
        // Beside a CA and a login, an exported profile has nothing to add, and may belong to another cluster.
        let is_chosen = |keys: &[&str]| is_explicit(&flags, keys) || is_explicit(&file, keys);
        if is_chosen(&["ca"]) && is_chosen(&LOGINS) {
            variables.remove("profile");
            file.retain(|key, setting| key != "profile" || setting.source.is_explicit());
        }
        let is_named = file.values().any(|setting| setting.source.is_explicit());
        if is_named { [flags, file, variables] } else { [flags, variables, file] }
    }
}

impl ClientSettings {
    /// Chooses among the sources, and checks the chosen values. Reads a context, but no other file.
    ///
    /// # Errors
    /// If a chosen value has a mistake, or a context stands beside something that it would have to ignore.
    pub fn resolve(sources: Sources) -> Result<Self, String> {
        let mut this = Self::default();
        for key in PREFERENCES {
            this.choose(key, sources.first(key));
        }
        let layers = match sources.first("context") {
            None => sources.order_for_client().to_vec(),
            Some(chosen) => {
                refuse_settings_beside_context(&sources, chosen)?;
                let context = context::read_chosen(sources.context_directory.as_deref(), chosen)?;
                this.choose("context", Some(chosen));
                this.choose("no-discovery", sources.first("no-discovery").or(context.get("no-discovery")));
                vec![context]
            }
        };
        if let Some(found) = find_first(&layers, &ADDRESSES) {
            for key in ADDRESSES {
                this.choose(key, layers[found.rank].get(key));
            }
        }
        this.choose_first(&layers, "cluster");
        let certificate = this.choose_certificate(&layers)?;
        this.choose_login(&layers, certificate);
        this.check_values()?;
        Ok(Self { sources, ..this })
    }

    fn choose(&mut self, key: &str, setting: Option<&Setting>) {
        self.chosen.extend(setting.map(|setting| (key.to_owned(), setting.clone())));
    }

    fn choose_first(&mut self, layers: &[Layer], key: &str) {
        self.choose(key, layers.iter().find_map(|layer| layer.get(key)));
    }

    /// Chooses the client's certificate and its CA, and returns the setting that has decided the certificate.
    fn choose_certificate<'a>(&mut self, layers: &'a [Layer]) -> Result<Option<Found<'a>>, String> {
        // The secret also signs new profiles, whichever certificate the command itself presents.
        self.choose_first(layers, "secret");
        // Only an explicit secret overrides another certificate, because it makes the client root.
        let certificate = match find_first(layers, &CERTIFICATES) {
            Some(secret @ Found { key: "secret", setting, .. }) if !setting.source.is_explicit() => {
                find_first(layers, &["profile", "cert", "cert-key"]).or(Some(secret))
            }
            first => first,
        };
        match certificate {
            Some(Found { key: "profile", setting, rank }) => {
                self.choose("profile", Some(setting));
                // A profile has its own CA, which only an earlier source overrides.
                self.choose_first(&layers[..rank], "ca");
            }
            Some(Found { key: "cert" | "cert-key", setting, .. }) => {
                self.choose_first(layers, "cert");
                self.choose_first(layers, "cert-key");
                if self.get("cert").is_none() || self.get("cert-key").is_none() {
                    return Err(setting.invalid("a client certificate requires its private key; give both"));
                }
                // A profile whose certificate is overridden still knows the CA.
                if let Some(Found { key, setting, .. }) = find_first(layers, &["profile", "ca"]) {
                    let value = if key == "ca" { setting.value.clone() } else { setting.path().join("ca.pem").into() };
                    self.choose("ca", Some(&Setting { value, ..setting.clone() }));
                }
            }
            Some(_) | None => self.choose_first(layers, "ca"),
        }
        Ok(certificate)
    }

    fn choose_login(&mut self, layers: &[Layer], certificate: Option<Found<'_>>) {
        let Some(login) = find_first(layers, &LOGINS) else { return };
        self.choose(login.key, Some(login.setting));
        if login.key != "user" {
            // A user has precedence over a token, so neither choice would be the expected one.
            if let Some(user) = find_first(layers, &["user"]) {
                self.note_conflict(login, user);
            }
        } else if let Some(password) = find_password(layers, login) {
            self.choose(password.key, Some(password.setting));
        }
        // A server with `--tls-client-ca` demands a certificate even of clients that log in with a password.
        let only_admits = |certificate: &Found<'_>| certificate.key.starts_with("cert") && login.key == "user";
        if let Some(certificate) = certificate.filter(|it| it.rank < login.rank && !only_admits(it)) {
            self.note_conflict(certificate, login);
        }
    }

    fn note_conflict(&mut self, earlier: Found<'_>, later: Found<'_>) {
        if earlier.setting.source.is_explicit() {
            let (earlier, later) = (&earlier.setting.label, &later.setting.label);
            self.conflict = Some(format!(
                "{earlier} and {later} each name an identity; remove one of them, or give both in the same place if \
                 the login is meant to win"
            ));
        }
    }

    fn check_values(&mut self) -> Result<(), String> {
        for (key, setting) in &self.chosen {
            let kind = find_kind(key).unwrap_or(Kind::Name);
            if kind != Kind::Path && setting.value.to_str().is_none() {
                return Err(setting.invalid("it is not UTF-8"));
            }
            self.warnings.extend(setting.check(kind, Role::Observer)?);
        }
        Ok(())
    }

    /// Resolves the same flags and variables again, to pick up a new login from the files.
    ///
    /// # Errors
    /// Also if the files now describe another cluster, whose login must not go to the old addresses.
    pub fn reread(&self) -> Result<Self, String> {
        let mut sources = self.sources.clone();
        // A pipe can be read only once.
        if sources.first("config").is_some_and(|config| config.path().is_file()) {
            sources.read_file(kind_of_client_key)?;
        }
        let new = Self::resolve(sources)?;
        let (before, after) = (self.addresses(), new.addresses());
        let shares_address = before == after || before.iter().any(|address| after.contains(address));
        let is_renamed = self.text("cluster").zip(new.text("cluster")).is_some_and(|(old, new)| old != new);
        if is_renamed || !shares_address {
            return Err("it now describes another cluster; restart the command to use that".to_owned());
        }
        Ok(new)
    }

    /// Returns the same cluster, with this secret as the only identity.
    #[must_use]
    pub fn with_secret(mut self, secret: Setting) -> Self {
        self.chosen.retain(|key, _| key != "profile" && !LOGINS.contains(&key.as_str()));
        self.chosen.insert("secret".to_owned(), secret);
        Self { conflict: None, ..self }
    }

    /// Returns the same settings, except for one.
    #[must_use]
    pub fn without(mut self, key: &str) -> Self {
        self.chosen.remove(key);
        self
    }

    /// Returns the value in effect.
    pub fn get(&self, key: &str) -> Option<&Setting> {
        self.chosen.get(key)
    }

    /// Returns the first of `keys` that is in effect, with its key.
    pub fn find<'a>(&self, keys: &[&'a str]) -> Option<(&'a str, &Setting)> {
        keys.iter().find_map(|key| Some((*key, self.get(key)?)))
    }

    /// Returns the value of a setting that is not a path.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.value.to_str()
    }

    /// Returns the value of a path.
    pub fn path(&self, key: &str) -> Option<&Path> {
        self.get(key).map(Setting::path)
    }

    /// Returns the items of a list.
    pub fn list(&self, key: &str) -> Vec<&str> {
        split_list(self.text(key).unwrap_or_default()).collect()
    }

    /// Returns the endpoints and the registries.
    pub fn addresses(&self) -> Vec<&str> {
        ADDRESSES.iter().flat_map(|key| self.list(key)).collect()
    }

    /// Parses a value.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn parse<T: FromStr<Err: Display>>(&self, key: &str) -> Result<Option<T>, String> {
        let Some((setting, text)) = self.get(key).zip(self.text(key)) else { return Ok(None) };
        text.parse().map(Some).map_err(|why| setting.invalid(why))
    }

    /// Returns the setting that has the user or the token.
    pub fn login(&self) -> Option<(&'static str, &Setting)> {
        self.find(&LOGINS)
    }

    /// Returns the setting that decides who the client is: its login, or else its certificate.
    pub fn identity(&self) -> Option<(&'static str, &Setting)> {
        self.login().or_else(|| self.find(&CERTIFICATES))
    }

    /// Returns the login, and reads the file of its password or token.
    ///
    /// # Errors
    /// If that file cannot be used, or if the login would replace an identity that was chosen explicitly.
    pub fn read_login(&self) -> Result<Option<LoginText>, String> {
        if let Some(conflict) = &self.conflict {
            return Err(conflict.clone());
        }
        let Some(user) = self.read_credential(&["user"])? else {
            return Ok(self.read_credential(&LOGINS)?.map(LoginText::Token));
        };
        let (name, attached) = user.split_once(':').map_or((&*user, None), |(name, password)| (name, Some(password)));
        let password = self.read_credential(&PASSWORDS)?.or(attached.map(str::to_owned));
        Ok(Some(LoginText::User(name.to_owned(), password)))
    }

    fn read_credential(&self, keys: &[&str]) -> Result<Option<String>, String> {
        let Some((key, setting)) = self.find(keys) else { return Ok(None) };
        if !key.ends_with("-file") {
            return Ok(self.text(key).map(|text| trim_credential(text, &setting.source).to_owned()));
        }
        let path = setting.path();
        read_credential_file(path).map(Some).map_err(|why| setting.invalid(format_args!("{}: {why}", path.display())))
    }

    /// Returns a warning for each value that looks like a mistake, but was accepted.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns everything that the client was given, including what it does not use.
    pub fn sources(&self) -> &Sources {
        &self.sources
    }
}

/// A setting, and the position of its source in the order of precedence.
#[derive(Clone, Copy)]
struct Found<'a> {
    rank: usize,
    key: &'static str,
    setting: &'a Setting,
}

/// Returns the first of `keys` in the first layer that has any of them.
fn find_first<'a>(layers: &'a [Layer], keys: &[&'static str]) -> Option<Found<'a>> {
    let find = |(rank, layer): (usize, &'a Layer)| {
        keys.iter().find_map(|key| Some(Found { rank, key, setting: layer.get(*key)? }))
    };
    layers.iter().enumerate().find_map(find)
}

/// Returns the password for `user`, unless the one after its colon counts.
fn find_password<'a>(layers: &'a [Layer], user: Found<'a>) -> Option<Found<'a>> {
    let first = find_first(layers, &PASSWORDS)?;
    if user.setting.value.as_encoded_bytes().contains(&b':') {
        return Some(first).filter(|first| first.rank < user.rank && first.setting.source.is_explicit());
    }
    // If `--user` overrides the user of the file in `--config`, the file's password is probably that user's.
    let is_of_other_user = first.rank > user.rank && layers[first.rank].contains_key("user");
    if is_of_other_user && first.setting.source.is_explicit() {
        return find_first(&layers[first.rank + 1..], &PASSWORDS).or(Some(first));
    }
    Some(first)
}

/// A context may ignore the environment only if it is the more explicit choice, and never a flag.
fn refuse_settings_beside_context(sources: &Sources, context: &Setting) -> Result<(), String> {
    for (key, setting) in [&sources.flags, &sources.variables, &sources.file].into_iter().flatten() {
        let (context_label, label) = (&context.label, &setting.label);
        if setting.source.is_explicit() && selects_cluster_or_user(key) {
            return Err(format!(
                "{context_label} cannot be combined with {label}, because a context is used as a whole; remove one of \
                 them, or save another context with `muster login`"
            ));
        }
        if context.source == Source::Variable && ADDRESSES.contains(&key.as_str()) {
            return Err(format!("{context_label} and {label} may lead to different clusters; unset one of them"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    fn pairs(cell: &str) -> impl Iterator<Item = (&str, &str)> {
        let pairs = cell.split_whitespace().filter_map(|setting| setting.split_once('='));
        pairs.map(|(key, value)| (if key == "registry" { "registry-address" } else { key }, value))
    }

    /// Resolves settings such as `endpoint=a cluster=c`. `MUSTER_CONFIG` names `config`, which gets those of `file`.
    fn resolve(flags: &str, environment: &str, file: &str, config: &Path) -> Result<ClientSettings, String> {
        let lines = pairs(file).map(|(key, value)| format!("{key} = {value:?}\n"));
        std::fs::write(config, String::from_iter(lines)).unwrap();
        let flags = pairs(flags).map(|(key, value)| (key.to_owned(), Setting::of_flag(format!("--{key}"), value)));
        let variables = |name: &str| {
            let (key, ..) = CLIENT_SETTINGS.iter().find(|(_, variable, _)| *variable == name)?;
            let value = pairs(environment).find(|pair| pair.0 == *key).map(|pair| OsString::from(pair.1));
            if *key == "config" { Some(config.into()) } else { value }
        };
        ClientSettings::resolve(Sources::of_client(flags.collect(), &variables)?)
    }

    #[test]
    fn addresses_follow_the_shared_table() {
        let config = tempfile::NamedTempFile::new().unwrap();
        let table = include_str!("../../../../client/testdata/addresses.txt");
        for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let [flags, environment, file, expected] = Vec::from_iter(line.split('|').map(str::trim))[..] else {
                panic!("{line}");
            };
            let describe = |settings: ClientSettings| {
                let mut lists = ["endpoint", "registry-address", "cluster"].map(|key| settings.list(key).join(","));
                if settings.addresses().is_empty() {
                    lists[0] = "127.0.0.1".to_owned();
                }
                let cells = ["endpoint", "registry", "cluster"].into_iter().zip(lists).filter(|it| !it.1.is_empty());
                Vec::from_iter(cells.map(|(name, value)| format!("{name}={value}"))).join(" ")
            };
            let outcome = resolve(flags, environment, file, config.path()).map_or("error".to_owned(), describe);
            assert_eq!(outcome, expected, "{line}");
        }
    }

    #[test]
    fn every_setting_either_selects_or_is_a_preference() {
        for (key, ..) in CLIENT_SETTINGS.iter().filter(|(key, ..)| kind_of_client_key(key).is_some()) {
            assert_ne!(selects_cluster_or_user(key), PREFERENCES.contains(key), "{key}");
        }
    }

    #[test]
    fn a_new_token_is_not_taken_from_the_file_of_another_cluster() {
        let config = tempfile::NamedTempFile::new().unwrap();
        let settings = resolve("", "", "endpoint=a,b cluster=c token=old", config.path()).unwrap();
        for (file, expected) in [
            ("endpoint=b,d cluster=c token=new", Some("new")),
            ("endpoint=x cluster=c token=new", None),
            ("endpoint=a,b cluster=x token=new", None),
        ] {
            resolve("", "", file, config.path()).unwrap();
            assert_eq!(settings.reread().ok().as_ref().and_then(|new| new.text("token")), expected, "{file}");
        }
    }

    #[test]
    fn no_debug_output_has_a_password() {
        let config = tempfile::NamedTempFile::new().unwrap();
        let settings = resolve("user=ann:hunter2", "password=hunter2", "token=hunter2", config.path()).unwrap();
        assert!(!format!("{settings:?}").contains("hunter2"));
    }
}
