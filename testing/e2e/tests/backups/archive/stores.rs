//! Stores that send wrong responses, forbid overwriting, or run out of inodes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use muster_e2e::cli::system;
use muster_e2e::cluster::SOON;
use muster_e2e::fake_s3::{FakeS3, Fault};
use muster_e2e::{Plan, eventually, s3};

use super::Archived;

const ERROR: &str = "<Error><Code>InternalError</Code><Message>Try again</Message></Error>";
const WEB_PAGE: &str = "<html><body>Please log in</body></html>";

/// Starts a node that archives to `server`, and stops it after a write. Returns the revision of that write.
async fn archive_one_write(server: &FakeS3) -> (Archived, u64) {
    let mut it = Archived::new(Plan::new(1).without_registry(), None);
    s3::URL.clone_into(&mut it.url);
    it.set("MUSTER_ARCHIVE", s3::URL);
    server.variables().iter().for_each(|(name, value)| it.set(name, value));
    it.cluster.start_all().await;
    it.wait_for_log("archived a snapshot").await;
    let revision = it.put("color", "red").await;
    it.wait_until_archived().await;
    // After a crash, only a listing of the log shows that the write is there.
    it.cluster.nodes[0].kill();
    (it, revision)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_response_neither_shortens_a_restore_nor_empties_a_cluster() {
    let server = FakeS3::start().await;
    let (mut it, revision) = archive_one_write(&server).await;
    it.lose_all_disks();
    for (target, remaining, status, body) in [
        ("start-after", 1, 200, ERROR),
        ("start-after", 1, 200, "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"),
        ("start-after", 1, 200, "<ListBucketResult><IsTruncated>false</IsTruncated><Contents><Key>"),
        ("start-after", 1, 200, "<ListBucketResult><IsTruncated>false</IsTruncated><Contents/></ListBucketResult>"),
        ("/manifests/", 1, 200, WEB_PAGE),
        ("/log/", 1, 404, WEB_PAGE),
        // The S3 client makes four attempts by itself.
        ("/latest/api/token", 4, 503, ""),
        ("/role", 1, 400, "<Error><Code>IDPCommunicationError</Code><Message>Try again</Message></Error>"),
    ] {
        server.state().fault = Some(Fault { target, remaining, status, body });
        assert_eq!(it.verified_revision("").await, revision, "{body}");
        assert_eq!(server.state().fault.unwrap().remaining, 0, "{body}");
    }

    server.state().fault = Some(Fault { target: "/latest/api/token", remaining: usize::MAX, status: 403, body: "" });
    let error = it.offline("verify URL").await.exits(1).err;
    assert!(error.contains("set AWS_ACCESS_KEY_ID") && !error.contains("retrying"), "{error}");

    server.state().fault = Some(Fault { target: "list-type", remaining: usize::MAX, status: 200, body: ERROR });
    it.cluster.nodes[0].start().await;
    it.wait_for_log("invalid listing").await;
    assert_eq!(it.cluster.status(0).await.cluster_id, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_forbids_overwriting_gets_its_snapshots() {
    let server = FakeS3::start().await;
    server.state().is_locked = true;
    let (mut it, _) = archive_one_write(&server).await;
    server.state().loses_responses = true;
    it.cluster.start_all().await;
    let revision = it.put("color", "blue").await;
    it.run("archive snapshot").await.exits(0);
    it.lose_all_disks();
    assert_eq!(it.verified_revision("").await, revision);
}

/// A file system in memory, until it is dropped.
struct Tmpfs(PathBuf);

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_directory_leaves_inodes_for_the_node_which_says_when_it_has_none() {
    let mut it = Archived::new(Plan::new(1).without_registry(), None);
    system("mount", &["-t", "tmpfs", "-o", "size=2g,nr_inodes=400", "none", &it.url]).await.exits(0);
    let disk = Tmpfs(it.url.clone().into());
    let [data, archive, others] = ["data", "archive", "others"].map(|name| disk.0.join(name));
    [&data, &archive, &others].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    symlink(data, it.cluster.nodes[0].dir()).unwrap();
    it.url = archive.display().to_string();
    it.set("MUSTER_ARCHIVE", &it.url.clone());
    it.cluster.start_all().await;
    it.wait_for_log("archived a snapshot").await;

    let mut files = (0..).map(|number| fs::write(others.join(number.to_string()), ""));
    files.by_ref().take(150).for_each(Result::unwrap);
    it.put("color", "red").await;
    it.wait_for_log("inodes free, and must keep 256").await;
    it.put("color", "green").await;

    assert!(files.any(|created| created.is_err()));
    let put = async || it.cluster.http.put(it.cluster.nodes[0].url("/kv/color"), "blue").send().await.unwrap();
    let refusal = eventually("a refusal", SOON, async || Some(put().await).filter(|it| it.status == 507)).await;
    assert!(refusal.text().contains("out of inodes"), "{}", refusal.text());
    it.wait_for_log("out of inodes").await;

    fs::remove_dir_all(others).unwrap();
    eventually("writes resume", SOON, async || put().await.is_ok().then_some(())).await;
    it.wait_until_archived().await;
    assert!(!it.has_logged("reopening"));
}
