//! `muster user passwd`, and reading a new password.

use std::io::{self, BufRead, IsTerminal, Read};

use muster_client::api::users::Change;
use muster_client::api::{ErrorCode, users::Identity};
use muster_client::{Client, Login};
use muster_common::text;

use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::{confirm, output};

/// Sets the password of the user `name`, or else of the caller. Returns a description of what was done.
pub(super) async fn change(
    connect: &ConnectOptions,
    client: &Client,
    name: Option<String>,
    is_confirmed: bool,
) -> Result<String, Failure> {
    let own_name = match client.identity().await {
        Ok(Identity { user, root, .. }) => user.filter(|user| name.as_ref().is_none_or(|name| name == user && !root)),
        // A node of release 5.0 lets only root set passwords.
        Err(error) if name.is_some() && error.code() == Some(ErrorCode::NotFound) => None,
        Err(error) => return Err(error.into()),
    };
    match (own_name, name) {
        (Some(name), _) => change_own(connect, client, &name, is_confirmed).await,
        (None, Some(name)) => {
            let change = Change::SetPassword { password: read_new(&name)?, user: name.clone() };
            client.admin().change_users(&change).await?;
            Ok(format!("{name} has a new password"))
        }
        (None, None) => Err(Failure::new(Status::Usage, "you are not logged in; name the user whose password to set")),
    }
}

async fn change_own(
    connect: &ConnectOptions,
    client: &Client,
    name: &str,
    is_confirmed: bool,
) -> Result<String, Failure> {
    if client.admin().users().await?.users.get(name).is_some_and(|user| !user.has_password) {
        let why = format!("{name} has no password to change; root can set one with `muster user passwd NAME`");
        return Err(Failure::new(Status::Failed, why));
    }
    if !is_confirmed {
        ask_for_confirmation(client, name).await?;
    }
    let current = match connect.load_credentials()?.login {
        Some(Login::Password(_, password)) => password,
        _ if io::stdin().is_terminal() => output::prompt_password(&format!("Current password of {name}: "))?,
        _ => {
            let why = "the current password is missing; without a terminal, give it with --user and --password-file";
            return Err(Failure::new(Status::Usage, why));
        }
    };
    client.change_password(current, read_new(name)?).await?;
    Ok(format!("{name} has a new password; all earlier profiles and tokens are revoked"))
}

async fn ask_for_confirmation(client: &Client, name: &str) -> Result<(), Failure> {
    let warning = format!(
        "A new password revokes all profiles and tokens of {name}. Only a holder of the cluster's secret can write a new \
         profile."
    );
    // Without a terminal, the input is the new password.
    if !io::stdin().is_terminal() {
        return Err(Failure::new(
            Status::Failed,
            format!("nothing was changed; without a terminal, add --yes\n{warning}"),
        ));
    }
    confirm::ask(client, &format!("{warning}\nChange the password?"), "nothing was changed").await
}

/// Reads a new password from the terminal, or from the first line of standard input.
pub(super) fn read_new(name: &str) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        return read_first_line(io::stdin()).map_err(|error| {
            Failure::new(Status::Usage, format!("expected the new password on standard input, but {error}"))
        });
    }
    let password = output::prompt_password(&format!("New password of {name}: "))?;
    if output::prompt_password("Again: ")? == password {
        Ok(password)
    } else {
        Err(Failure::new(Status::Failed, "the passwords differ; nothing was changed"))
    }
}

/// Returns the first line without waiting for the end of the input, which a program that drives us may keep open.
fn read_first_line(input: impl Read) -> io::Result<String> {
    let mut input = text::Decoder::new(input).take(text::MAX_SETTINGS_BYTES);
    match input.by_ref().lines().next().transpose()? {
        None => Err(io::Error::other("it is empty")),
        Some(_) if input.limit() == 0 => Err(io::Error::other("its first line is too long")),
        // Nobody could type this password, or pass it in a flag or a variable.
        Some(line) => text::refuse_nul(line.as_bytes()).map(|()| line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_password_has_no_byte_order_mark_and_no_newline() {
        for input in [&b"pw "[..], b"\xef\xbb\xbfpw \r\n", b"\xff\xfep\0w\0 \0\r\0\n\0", b"pw \nmore"] {
            assert_eq!(read_first_line(input).unwrap(), "pw ");
        }
        for input in [&b""[..], b"p\0w\0\n\0", b"p\xe4ss\n"] {
            assert!(read_first_line(input).is_err(), "{input:?}");
        }
        assert_eq!(read_first_line(io::repeat(b'a')).unwrap_err().to_string(), "its first line is too long");
    }
}
