//! Real S3 servers, which `testing/e2e/programs/install s3` installs.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;

use tempfile::TempDir;

use crate::cli::system;
use crate::cluster::{SOON, own_loopback};
use crate::{Process, eventually};

/// The archive in a server's only bucket.
pub const URL: &str = "s3://backups/muster";
/// The credentials have the form that Garage requires.
const KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A running server with an empty bucket.
#[derive(Debug)]
pub struct S3Server {
    /// The server's process.
    pub process: Process,
    /// Where clients connect.
    pub address: SocketAddr,
    _dir: TempDir,
}

impl S3Server {
    /// Starts MinIO.
    pub async fn minio() -> Self {
        let (dir, address) = (TempDir::new().unwrap(), SocketAddr::from((own_loopback(), 9000)));
        fs::create_dir(dir.path().join("backups")).unwrap();
        let args = ["server".to_owned(), format!("--address={address}"), dir.path().display().to_string()];
        let process = Process::new("minio", program("minio"), args)
            .with_env("MINIO_ROOT_USER", KEY_ID)
            .with_env("MINIO_ROOT_PASSWORD", SECRET)
            .with_env("MINIO_BROWSER", "off")
            .with_env("MINIO_UPDATE", "off");
        Self::start(process, address, dir).await
    }

    /// Starts Garage, which ignores the conditions of a put.
    pub async fn garage() -> Self {
        let (dir, ip) = (TempDir::new().unwrap(), own_loopback());
        let root = dir.path().display();
        let config = format!("{root}/garage.toml");
        let text = format!(
            "metadata_dir = '{root}/meta'\ndata_dir = '{root}/data'\nreplication_factor = 1\n\
             rpc_bind_addr = '{ip}:3901'\nrpc_public_addr = '{ip}:3901'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = 'us-east-1'\napi_bind_addr = '{ip}:3900'\n"
        );
        fs::write(&config, text).unwrap();
        let program = program("garage");
        let process = Process::new("garage", program.clone(), ["-c", &config, "server"].map(str::to_owned));
        let this = Self::start(process, (ip, 3900).into(), dir).await;
        let garage = async |command: &str| {
            let args = Vec::from_iter(["-c", &config].into_iter().chain(command.split(' ')));
            system(program.to_str().unwrap(), &args).await.exits(0).out
        };
        garage(&format!("layout assign -z zone -c 10G {}", &garage("node id -q").await[..16])).await;
        garage("layout apply --version 1").await;
        garage(&format!("key import --yes {KEY_ID} {SECRET}")).await;
        garage("bucket create backups").await;
        garage(&format!("bucket allow --read --write backups --key {KEY_ID}")).await;
        this
    }

    /// The environment variables with which a program uses this server.
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        vec![
            ("AWS_ENDPOINT_URL", format!("http://{}", self.address)),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ]
    }

    async fn start(mut process: Process, address: SocketAddr, dir: TempDir) -> Self {
        process.spawn();
        eventually("the S3 server listens", SOON, async || TcpStream::connect(address).ok()).await;
        Self { process, address, _dir: dir }
    }
}

fn program(name: &str) -> PathBuf {
    let path = PathBuf::from(format!("{}/../../target/programs/bin/{name}", env!("CARGO_MANIFEST_DIR")));
    assert!(path.exists(), "{name} is missing: run `testing/e2e/programs/install s3`");
    path
}
