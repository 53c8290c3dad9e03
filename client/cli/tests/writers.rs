//! Searches the sources of the command line and of both libraries for code that writes files or keys, or prints values.
//! A new writer fails this test until `testdata/writers.txt` says what it may replace.
#![allow(clippy::unwrap_used, reason = "a test may unwrap: its panic is its verdict")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Each kind of writer, and the calls that make a source file with this extension one.
const KINDS: [(&str, &str, &str); 5] = [
    (
        "files",
        "rs",
        "File::create File::options OpenOptions fs::write fs::copy fs::rename remove_file remove_dir create_dir DirBuilder \
         tempfile TempFile .persist( renameat( linkat( mkdirat( CREATE_NEW write_private_file(",
    ),
    (
        "files",
        "py",
        r#"tempfile .write_text( .write_bytes( .unlink( .mkdir( .rename( os.replace( shutil. open("w open("a "w") "wb")"#,
    ),
    (
        "keys",
        "rs",
        ".put( .put_json( .delete( .delete_prefix( .delete_all( .increment( .register( client.lock( .revoke_lease( \
         .compact( .purge_versions( .set_version_rule( .extend(txn) Operation::Put( Operation::put( Operation::delete( \
         KeyWrite DeleteRangeRequest PutRequest Method::LeaseRevoke encode_put_request( Method::PUT Method::DELETE",
    ),
    (
        "keys",
        "py",
        r#""PUT" "DELETE" "/txn" kv.put( kv.delete( Operation.put( Operation.delete leases.revoke( leases.acquire("#,
    ),
    ("values", "rs", "format_value_preview( print_bytes( print_diff( print_json_with_values( print_event( write_key("),
];

fn list_sources(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            list_sources(&path, found);
        } else if path.extension().is_some_and(|it| it == "rs" || it == "py") && !path.ends_with("tests.rs") {
            found.push(path);
        }
    }
}

#[test]
fn every_writer_has_a_rule() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut sources = Vec::new();
    for directory in ["src", "cli/src", "python/src"] {
        list_sources(&root.join(directory), &mut sources);
    }
    let mut found = BTreeSet::new();
    for path in sources {
        let text = fs::read_to_string(&path).unwrap();
        let without_tests = text.split("mod tests {").next().unwrap();
        let code = Vec::from_iter(without_tests.lines().filter(|line| !line.trim_start().starts_with("//")));
        for (kind, _, calls) in KINDS.iter().filter(|(_, extension, _)| path.extension() == Some(extension.as_ref())) {
            if calls.split_whitespace().any(|call| code.iter().any(|line| line.contains(call))) {
                found.insert(format!("{kind} {}", path.strip_prefix(root).unwrap().display()));
            }
        }
    }

    let mut listed = BTreeSet::new();
    for line in include_str!("../testdata/writers.txt").lines().filter(|it| !it.is_empty() && !it.starts_with('#')) {
        let words = Vec::from_iter(line.split_whitespace());
        assert!(words.len() > 2, "this writer has no rule: {line}");
        listed.insert(words[..2].join(" "));
    }
    let (new, gone) = (Vec::from_iter(found.difference(&listed)), Vec::from_iter(listed.difference(&found)));
    assert!(new.is_empty() && gone.is_empty(), "in testdata/writers.txt, add {new:#?} and remove {gone:#?}");
}
