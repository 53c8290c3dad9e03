//! Three etcd members. Requests use the JSON gateway of the v3 API.

use std::env;
use std::io;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_client::api::session::WriteId;
use muster_e2e::drive::Operation;
use muster_e2e::drive::requests::{Request, key_of, number_of};
use muster_e2e::etcd::Etcd;
use serde_json::{Value, json};

use crate::options::Options;
use crate::system::MEMBERS;

/// With default settings, etcd keeps all old values and refuses writes after 2 GB.
const SUSTAINED: [&str; 3] =
    ["--quota-backend-bytes=-1", "--auto-compaction-mode=periodic", "--auto-compaction-retention=1m"];

/// Keys that a transaction writes when the cluster is filled. With more, the answer exceeds 2 KiB and comes in chunks,
/// which the load generator does not read.
pub(crate) const TOGETHER: u64 = 32;

/// Path of etcd: from the options, or from `PATH`.
pub(crate) fn find(options: &Options) -> Option<PathBuf> {
    let on_path = || {
        let path = env::var_os("PATH")?;
        env::split_paths(&path).map(|dir| dir.join("etcd")).find(|file| file.is_file())
    };
    options.etcd.clone().or_else(on_path)
}

/// Starts the cluster and waits for a leader. The settings are the default ones, except for a sustained load.
pub(crate) async fn start(program: PathBuf, sustained: bool) -> io::Result<Etcd> {
    Etcd::start(program, MEMBERS, if sustained { &SUSTAINED } else { &[] }).await
}

/// Encodes a request for the JSON gateway.
pub(crate) fn request(operation: Operation, key: &str, value: &[u8], _: Option<WriteId>) -> Request {
    let key = STANDARD.encode(key);
    let (path, body) = match operation {
        Operation::Write | Operation::ClientWrite => {
            ("/v3/kv/put", format!(r#"{{"key":"{key}","value":"{}"}}"#, STANDARD.encode(value)))
        }
        Operation::Local => ("/v3/kv/range", format!(r#"{{"key":"{key}","serializable":true}}"#)),
        Operation::Linearizable => ("/v3/kv/range", format!(r#"{{"key":"{key}"}}"#)),
    };
    Request { method: "POST", path: path.to_owned(), body: body.into_bytes() }
}

/// Writes [`TOGETHER`] keys in a transaction. The number in `key` is that of the transaction.
pub(crate) fn put_many(_: Operation, key: &str, value: &[u8], _: Option<WriteId>) -> Request {
    let first = TOGETHER * number_of(key).expect("the load generator numbers its keys");
    let value = STANDARD.encode(value);
    let put = |number| json!({"requestPut": {"key": STANDARD.encode(key_of(number)), "value": value}});
    let puts: Vec<Value> = (first..first + TOGETHER).map(put).collect();
    Request { method: "POST", path: "/v3/kv/txn".to_owned(), body: json!({"success": puts}).to_string().into() }
}
