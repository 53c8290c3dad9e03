//! Real S3 servers, which `testing/e2e/programs/install s3` installs.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use crate::cli::system;
use crate::cluster::{SOON, own_loopback};
use crate::{Process, TestDir, binaries, eventually};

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
    /// Holds the server's data, and `ca.pem` if it uses TLS.
    dir: TestDir,
}

impl S3Server {
    /// Starts MinIO.
    pub async fn minio() -> Self {
        Self::start_minio(TestDir::new("s3"), own_loopback()).await
    }

    /// Starts MinIO with a certificate from a private CA.
    pub async fn minio_with_tls() -> Self {
        let (dir, ip) = (TestDir::new("s3"), own_loopback());
        let root = dir.path().display();
        fs::create_dir(dir.path().join("certs")).unwrap();
        for flags in [
            format!("-subj /CN=ca -keyout {root}/ca.key -out {root}/ca.pem"),
            format!(
                "-subj /CN=minio -keyout {root}/certs/private.key -out {root}/certs/public.crt -CA {root}/ca.pem \
                 -CAkey {root}/ca.key -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:{ip}"
            ),
        ] {
            let command = format!("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 {flags}");
            system("openssl", &Vec::from_iter(command.split(' '))).await.exits(0);
        }
        Self::start_minio(dir, ip).await
    }

    async fn start_minio(dir: TestDir, ip: Ipv4Addr) -> Self {
        let (root, address) = (dir.path().display(), SocketAddr::from((ip, 9000)));
        fs::create_dir_all(dir.path().join("data/backups")).unwrap();
        let args = [
            "server".to_owned(),
            format!("--address={address}"),
            format!("--certs-dir={root}/certs"),
            format!("{root}/data"),
        ];
        let process = Process::new("minio", binaries::third_party("s3", "minio"), args)
            .with_env("MINIO_ROOT_USER", KEY_ID)
            .with_env("MINIO_ROOT_PASSWORD", SECRET)
            .with_env("MINIO_BROWSER", "off")
            .with_env("MINIO_UPDATE", "off");
        Self::start(process, address, dir).await
    }

    /// Starts Garage, which ignores the conditions of a put.
    pub async fn garage() -> Self {
        let (dir, ip) = (TestDir::new("s3"), own_loopback());
        let root = dir.path().display();
        let config = format!("{root}/garage.toml");
        let text = format!(
            "metadata_dir = '{root}/meta'\ndata_dir = '{root}/data'\nreplication_factor = 1\n\
             rpc_bind_addr = '{ip}:3901'\nrpc_public_addr = '{ip}:3901'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = 'us-east-1'\napi_bind_addr = '{ip}:3900'\n"
        );
        fs::write(&config, text).unwrap();
        let program = binaries::third_party("s3", "garage");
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
        let ca = Some(self.dir.path().join("ca.pem")).filter(|path| path.exists());
        vec![
            ("AWS_ENDPOINT_URL", format!("{}://{}", if ca.is_some() { "https" } else { "http" }, self.address)),
            ("AWS_CA_BUNDLE", ca.unwrap_or_default().display().to_string()),
            ("AWS_ACCESS_KEY_ID", KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ]
    }

    async fn start(mut process: Process, address: SocketAddr, dir: TestDir) -> Self {
        process.spawn();
        eventually("the S3 server listens", SOON, async || TcpStream::connect(address).ok()).await;
        Self { process, address, dir }
    }
}
