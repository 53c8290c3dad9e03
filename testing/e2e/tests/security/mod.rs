//! Users, TLS, the secret, and hostile clients.

mod denials;
mod hostile;
mod keys;
mod networks;
mod packets;
mod revocation;
mod roles;
mod secret;
mod tls;
mod tokens;
