//! The upper bound: an actix handler that stores nothing and returns a constant with the size of a value.
//!
//! It runs in as many processes as the other systems have members. So the connections, the processes and the load are
//! the same, and only the store is missing.

use std::net::{Ipv4Addr, SocketAddr};
use std::{env, io};

use actix_web::web::{self, Bytes};
use actix_web::{App, HttpResponse, HttpServer};
use muster_e2e::Process;

use crate::system::MEMBERS;

/// The running processes.
#[derive(Debug)]
pub(crate) struct Bare {
    processes: Vec<Process>,
    targets: Vec<SocketAddr>,
}

impl Bare {
    /// Starts the processes. They answer with this many bytes.
    pub(crate) async fn start(value: usize) -> io::Result<Self> {
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).to_string();
        let mut processes = Vec::new();
        let mut targets = Vec::new();
        for number in 1..=MEMBERS {
            let args = ["--serve-bare".to_owned(), at.clone(), "--value-size".to_owned(), value.to_string()];
            let mut process = Process::new(format!("bare{number}"), env::current_exe()?, args);
            process.spawn();
            targets.push(process.ready().await.http);
            processes.push(process);
        }
        Ok(Self { processes, targets })
    }

    /// Process ids.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Process::pid).collect()
    }

    /// Addresses of the processes.
    pub(crate) fn targets(&self) -> Vec<SocketAddr> {
        self.targets.clone()
    }
}

/// Runs the handler in this process until it is killed.
pub(crate) fn serve(at: SocketAddr, value: usize) -> io::Result<()> {
    let answer: &'static [u8] = vec![b'x'; value].leak();
    actix_web::rt::System::new().block_on(async {
        let get = move || async move { HttpResponse::Ok().body(answer) };
        let put = move |_: Bytes| async move { HttpResponse::Ok().body(answer) };
        let app =
            move || App::new().route("/kv/{key:.*}", web::get().to(get)).route("/kv/{key:.*}", web::put().to(put));
        let server = HttpServer::new(app).bind(at)?;
        let bound = server.addrs().first().copied().ok_or_else(|| io::Error::other("nothing was bound"))?;
        println!("ready http={bound}");
        server.run().await
    })
}
