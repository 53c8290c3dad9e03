//! Three etcd members.

use std::path::PathBuf;
use std::{env, io};

use bytes::Bytes;
use muster_api::session::WriteId;
use muster_e2e::drive::Operation;
use muster_e2e::drive::requests::{Request, key_of, number_of};
use muster_e2e::etcd::Etcd;
use muster_etcd_wire::messages::{PutRequest, TxnRequest};
use muster_etcd_wire::{Method, grpc};

use crate::options::Options;
use crate::system::MEMBERS;

/// With default settings, etcd keeps all old values and refuses writes after 2 GB.
const SUSTAINED: [&str; 3] =
    ["--quota-backend-bytes=-1", "--auto-compaction-mode=periodic", "--auto-compaction-retention=1m"];

/// Keys that a transaction writes when the cluster is filled. They must fit into half of HTTP/2's window of 64 KiB.
pub(crate) fn together(value: usize) -> u64 {
    (32 * 1024 / value.max(1024)) as u64
}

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

/// Writes keys [`together`] in a transaction. The number in `key` is that of the transaction.
pub(crate) fn put_many(_: Operation, key: &str, value: &[u8], _: Option<WriteId>) -> Request {
    let count = together(value.len());
    let first = count * number_of(key).expect("the load generator numbers its keys");
    let value = Bytes::copy_from_slice(value);
    let put = |number| PutRequest { key: key_of(number).into(), value: value.clone(), ..Default::default() }.into();
    let txn = TxnRequest { success: (first..first + count).map(put).collect(), ..Default::default() };
    Request::Grpc(Method::Txn, grpc::frame(&txn))
}
