//! Users, TLS, the secret, and hostile clients.

mod denials;
mod hostile;
mod keys;
mod logins;
mod networks;
mod packets;
mod profiles;
mod revocation;
mod roles;
mod secret;
mod teams;
mod tls;
mod tokens;
