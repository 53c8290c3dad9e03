//! The user's password or token. A token in a file is followed, so that a long-running command outlives its first token.

use std::path::Path;
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

use muster_client::{Client, Error, Login};
use muster_common::settings::{self, ClientSettings, LoginText, Source};
use muster_common::tls::{FileError, Reloading};

/// How often a client gets the latest token. With the delay of [`Reloading`], a new token takes less than a second.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);

/// A command's login. It is loaded once, because that may prompt for a password or read it from a pipe.
#[derive(Debug)]
pub(super) struct LoginCache {
    loaded: OnceLock<Loaded>,
    renewal: Once,
}

#[derive(Debug)]
enum Loaded {
    Fixed(Option<Login>),
    FollowedToken(Arc<Reloading<String>>),
}

impl LoginCache {
    pub(super) fn new() -> Self {
        Self { loaded: OnceLock::new(), renewal: Once::new() }
    }

    pub(super) fn load(&self, settings: &ClientSettings) -> Result<Option<Login>, Error> {
        let loaded = match self.loaded.get() {
            Some(loaded) => loaded,
            None => {
                let loaded = load(settings)?;
                self.loaded.get_or_init(|| loaded)
            }
        };
        Ok(match loaded {
            Loaded::Fixed(login) => login.clone(),
            Loaded::FollowedToken(token) => Some(Login::Token(token.current().to_string())),
        })
    }

    /// Gives the command's first client each new token. A command that builds more clients gives them the latest token
    /// anyway, and a task for each of them would keep them all alive.
    pub(super) fn keep_current(&self, client: &Client) {
        if let Some(Loaded::FollowedToken(token)) = self.loaded.get() {
            self.renewal.call_once(|| drop(tokio::spawn(renew(token.clone(), client.clone()))));
        }
    }
}

fn load(settings: &ClientSettings) -> Result<Loaded, Error> {
    Ok(match settings.read_login().map_err(Error::Invalid)? {
        None => Loaded::Fixed(None),
        Some(LoginText::User(name, password)) => {
            Loaded::Fixed(Some(complete_login(name, password, "MUSTER_PASSWORD")?))
        }
        Some(LoginText::Token(token)) => match find_token_file(settings) {
            Some(path) => Loaded::FollowedToken(Arc::new(follow_token(settings.clone(), path)?)),
            None => Loaded::Fixed(Some(Login::Token(token))),
        },
    })
}

/// Returns the file in which the token may change: its own, a configuration file or a context. A pipe cannot change.
fn find_token_file(settings: &ClientSettings) -> Option<&Path> {
    let path = settings.path("token-file").or_else(|| settings.get("token")?.source.file());
    path.filter(|path| path.is_file())
}

fn follow_token(settings: ClientSettings, path: &Path) -> Result<Reloading<String>, Error> {
    let file = path.to_owned();
    let read = move || {
        // A file that only has the token does not depend on the others.
        let current = if settings.get("token-file").is_some() { Ok(settings.clone()) } else { settings.reread() };
        match current.and_then(|current| current.read_login()) {
            Ok(Some(LoginText::Token(token))) => Ok(token),
            Ok(_) => Err(FileError::new(&file, "it has no token")),
            Err(why) => Err(FileError::new(&file, why)),
        }
    };
    Reloading::new(vec![path.to_owned()], read).map_err(|error| Error::Invalid(error.to_string()))
}

/// Parses `NAME[:PASSWORD]`. A missing password comes from the environment `variable`, or from the terminal.
pub(crate) fn parse_login(user: &str, variable: &str) -> Result<Login, Error> {
    if let Some((name, password)) = user.split_once(':') {
        return Ok(Login::Password(name.to_owned(), password.to_owned()));
    }
    let password = std::env::var(variable).ok();
    let password = password.map(|text| settings::trim_credential(&text, &Source::Variable).to_owned());
    complete_login(user.to_owned(), password, variable)
}

fn complete_login(name: String, password: Option<String>, variable: &str) -> Result<Login, Error> {
    let Some(password) = password.or_else(|| crate::output::prompt_password(&format!("Password of {name}: ")).ok())
    else {
        let message = format!("the password of {name} is missing; write {name}:PASSWORD, or set {variable}");
        return Err(Error::Invalid(message));
    };
    Ok(Login::Password(name, password))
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
            let words = ["get", "k", "--config", &config].into_iter().chain(flags.split(' '));
            let connect = crate::connect::tests::parse(words.map(|word| word.replace("FILE", &file).into()));
            let outcome = match connect.map(|connect| connect.load_credentials().unwrap().login) {
                Ok(Some(Login::Password(name, password))) => format!("{name}:{password}"),
                Ok(Some(Login::Token(token))) => token,
                _ => "error".to_owned(),
            };
            assert_eq!(outcome, expected, "{flags}");
        }
    }
}
