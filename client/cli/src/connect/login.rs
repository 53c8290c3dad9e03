//! The user's password or token. A token in a file is followed, so that a long-running command outlives its first token.
//!
//! Between a value and its file, as between `MUSTER_TOKEN` and `--token-file`, the first source wins. If they have the
//! same source, the file wins.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use muster_client::{Client, Error, Login};
use muster_common::settings::{self, Source};
use muster_common::tls::{FileError, Reloading};

/// How often a client gets the latest token. With the delay of [`Reloading`], a new token takes less than a second.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
struct LoginFlags {
    /// The user to log in as. Without a password here, in --password-file or in MUSTER_PASSWORD, the command prompts for it
    #[arg(long = "user", short = 'u', global = true, value_name = "NAME[:PASSWORD]")]
    #[arg(env = "MUSTER_USER", hide_env_values = true)]
    as_user: Option<String>,

    /// Only a variable or a key of the configuration file.
    #[arg(long, global = true, hide = true, value_name = "PASSWORD", env = "MUSTER_PASSWORD", hide_env_values = true)]
    password: Option<String>,

    /// A file with the password of --user
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_PASSWORD_FILE")]
    password_file: Option<PathBuf>,

    /// A token from `muster user login`. It is used if there is no --user
    #[arg(long = "token", global = true, value_name = "TOKEN", env = "MUSTER_TOKEN", hide_env_values = true)]
    with_token: Option<String>,

    /// A file with such a token. A running command picks up each new token in it
    #[arg(long, global = true, value_name = "FILE", env = "MUSTER_TOKEN_FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct LoginOptions {
    /// `NAME[:PASSWORD]`.
    user: Option<String>,
    is_user_from_variable: bool,
    password: Option<Credential>,
    token: Option<Credential>,
    /// Caches the login, so that the command prompts for a password, or reads it from a pipe, only once.
    password_login: OnceLock<Login>,
    current_token: OnceLock<Arc<Reloading<String>>>,
    renewal: Once,
}

/// Where a password or a token is.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Credential {
    Value(String),
    File(PathBuf),
    /// A value, with the configuration file in which it may change.
    Configured(String, PathBuf),
}

impl LoginOptions {
    pub(super) fn load(&self) -> Result<Option<Login>, Error> {
        let Some(user) = &self.user else {
            return Ok(self.open_token()?.map(|token| Login::Token(token.current().to_string())));
        };
        if self.password_login.get().is_none() {
            let password = if user.contains(':') { None } else { self.password.as_ref().map(Credential::read) };
            let login = complete_login(user, password.transpose().map_err(invalid)?, "MUSTER_PASSWORD")?;
            self.password_login.get_or_init(|| login);
        }
        Ok(self.password_login.get().cloned())
    }

    fn open_token(&self) -> Result<Option<&Arc<Reloading<String>>>, Error> {
        if let (Some(token), None) = (&self.token, self.current_token.get()) {
            let token = token.clone();
            let opened = match token.clone() {
                Credential::Value(_) => Reloading::new(Vec::new(), move || token.read()),
                Credential::File(path) => Reloading::new(vec![path], move || token.read()),
                Credential::Configured(_, path) => Reloading::new(vec![path.clone()], move || reread_token(&path)),
            };
            let opened = opened.map_err(invalid)?;
            self.current_token.get_or_init(|| Arc::new(opened));
        }
        Ok(self.current_token.get())
    }

    /// Gives the command's first client each new token. A command that builds more clients gives them the latest token
    /// anyway, and a task for each of them would keep them all alive.
    pub(super) fn keep_current(&self, client: &Client) {
        if let (Some(token), Some(Credential::File(_) | Credential::Configured(..))) =
            (self.current_token.get(), &self.token)
        {
            self.renewal.call_once(|| drop(tokio::spawn(renew(token.clone(), client.clone()))));
        }
    }

    /// Picks up a new user or password from the files. A pipe can be read only once, so what came from one stays.
    pub(super) fn reread(&mut self) {
        let Ok(crate::Cli { connect, .. }) = muster_common::flags::try_parse(std::env::args_os()) else { return };
        let new = connect.login;
        let has_password_file = matches!(&new.password, Some(Credential::File(path)) if path.is_file());
        if new.user.is_some() && (new.user != self.user || new.password != self.password || has_password_file) {
            (self.user, self.password, self.password_login) = (new.user, new.password, OnceLock::new());
        }
        self.token = self.token.take().or(new.token);
    }

    /// Returns the user that a pasted command must name. Its flag would override the variable, and with it a password
    /// in the variable.
    pub(super) fn user_for_flag(&self) -> Option<&str> {
        if self.is_user_from_variable { None } else { self.user.as_deref()?.split(':').next() }
    }

    /// Returns the flag and the path of the file with the password or the token in use, unless that is a pipe.
    pub(super) fn file_flag(&self) -> Option<(&'static str, &Path)> {
        match (&self.user, &self.password, &self.token) {
            (Some(_), Some(Credential::File(path)), _) if path.is_file() => Some(("password-file", path)),
            (None, _, Some(Credential::File(path))) if path.is_file() => Some(("token-file", path)),
            _ => None,
        }
    }
}

impl Credential {
    /// Chooses between the arguments with the ids `value` and `file`.
    fn choose(matches: &ArgMatches, value: &str, file: &str) -> Option<Self> {
        if matches.value_source(file) >= matches.value_source(value) {
            return matches.get_one(file).cloned().map(Self::File);
        }
        let text = get_trimmed(matches, value)?;
        match matches.get_one::<PathBuf>("config") {
            Some(config) if matches.value_source(value) == Some(ValueSource::DefaultValue) && config.is_file() => {
                Some(Self::Configured(text, config.clone()))
            }
            _ => Some(Self::Value(text)),
        }
    }

    fn read(&self) -> Result<String, FileError> {
        match self {
            Self::Value(text) | Self::Configured(text, _) => Ok(text.clone()),
            Self::File(path) => settings::read_credential_file(path).map_err(|error| FileError::new(path, error)),
        }
    }
}

/// Parses `NAME[:PASSWORD]`. A missing password comes from the environment `variable`, or from the terminal.
pub(crate) fn parse_login(user: &str, variable: &str) -> Result<Login, Error> {
    let password = std::env::var(variable).ok();
    complete_login(user, password.map(|text| settings::trim_credential(&text, Source::Variable).to_owned()), variable)
}

fn complete_login(user: &str, password: Option<String>, variable: &str) -> Result<Login, Error> {
    let (name, given) = user.split_once(':').map_or((user, password), |(name, given)| (name, Some(given.to_owned())));
    let Some(password) = given.or_else(|| crate::output::prompt_password(&format!("Password of {name}: ")).ok()) else {
        let message = format!("the password of {name} is missing; write {name}:PASSWORD, or set {variable}");
        return Err(Error::Invalid(message));
    };
    Ok(Login::Password(name.to_owned(), password))
}

fn get_trimmed(matches: &ArgMatches, id: &str) -> Option<String> {
    let source = if matches.value_source(id)? == ValueSource::CommandLine { Source::Flag } else { Source::Variable };
    Some(settings::trim_credential(matches.get_one::<String>(id)?, source).to_owned())
}

fn reread_token(config: &Path) -> Result<String, FileError> {
    let file = settings::read_config_file(config, settings::kind_of_client_setting);
    let token = file.map_err(|error| FileError::new(config, error))?.remove("token");
    let token = token.ok_or_else(|| FileError::new(config, "it has no token"))?;
    Ok(settings::trim_credential(&token, Source::File).to_owned())
}

async fn renew(token: Arc<Reloading<String>>, client: Client) {
    let mut known = None;
    loop {
        let current = token.current();
        if known.as_ref() != Some(&current)
            && let Err(error) = client.set_token(current.as_str())
        {
            log::warn!("ignoring the new token in {token:?}: {error}");
        }
        known = Some(current);
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

fn invalid(error: FileError) -> Error {
    Error::Invalid(error.to_string())
}

impl FromArgMatches for LoginOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_flag = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        let user = get_trimmed(matches, "as_user");
        // Ignoring the flag would mislead someone who means the new password of `muster user add`.
        let is_file_unused = is_flag("password_file") && user.is_none();
        if is_flag("password") || is_file_unused {
            let why = "to log in, write --user NAME:PASSWORD, or --user NAME --password-file FILE. A new password is \
                       read from standard input";
            return Err(clap::Error::raw(ErrorKind::ArgumentConflict, why));
        }
        Ok(Self {
            user,
            is_user_from_variable: matches.value_source("as_user") == Some(ValueSource::EnvVariable),
            password: Credential::choose(matches, "password", "password_file"),
            token: Credential::choose(matches, "with_token", "token_file"),
            password_login: OnceLock::new(),
            current_token: OnceLock::new(),
            renewal: Once::new(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|new| *self = new)
    }
}

impl Args for LoginOptions {
    fn augment_args(command: Command) -> Command {
        LoginFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        LoginFlags::augment_args_for_update(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_source_decides_between_a_value_and_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let [file, config] = ["file", "config"].map(|name| directory.path().join(name).display().to_string());
        std::fs::write(&file, "filed\n").unwrap();
        for (flags, settings, expected) in [
            ("--token-file FILE", "token = 'set'", "filed"),
            ("--token given", "token-file = 'FILE'", "given"),
            ("--token given --token-file FILE", "", "filed"),
            ("-u u --password-file FILE", "password = 'set'", "u:filed"),
            ("-u u:given", "password-file = '/nonexistent'", "u:given"),
            ("-u u:given\n", "", "u:given\n"),
            ("--password-file FILE", "", "error"),
            ("-u u --password given", "", "error"),
        ] {
            std::fs::write(&config, settings.replace("FILE", &file)).unwrap();
            let words = ["muster", "get", "k", "--config", &config].into_iter().chain(flags.split(' '));
            let cli =
                muster_common::flags::try_parse::<crate::Cli>(words.map(|word| word.replace("FILE", &file).into()));
            let outcome = match cli.map(|cli| cli.connect.login.load().unwrap()) {
                Ok(Some(Login::Password(name, password))) => format!("{name}:{password}"),
                Ok(Some(Login::Token(token))) => token,
                _ => "error".to_owned(),
            };
            assert_eq!(outcome, expected, "{flags}");
        }
    }
}
