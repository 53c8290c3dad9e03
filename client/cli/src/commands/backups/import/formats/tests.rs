use muster_test_support::seeds;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::commands::backups::export::lines::LineWriter;

/// The output of `consul kv export` (1.7) and of `etcdctl get --prefix '' -w json`, with shorter headers.
const CONSUL: &str = r#"[
	{"key": "app/", "flags": 0, "value": ""},
	{"key": "app/größe \u003c", "flags": 42, "value": "/wA="},
	{"key": "locks/one/.lock", "flags": 3304740253564472344, "value": ""},
	{"key": "locks/two/.lock", "flags": 16210313421097357000, "value": ""}
]"#;
const ETCD: &str = r#"{"header":{"cluster_id":14841639068965178418,"revision":5},"kvs":[
    {"key":"YXBwL2NvbG9y","create_revision":2,"mod_revision":2,"version":1,"value":"Ymx1ZQ=="},
    {"key":"YXBwL2VtcHR5","create_revision":3,"mod_revision":3,"version":1,"lease":0},
    {"key":"YXBwL2xlYXNlZA==","create_revision":4,"mod_revision":4,"version":1,"value":"eA==","lease":7587900062502213383}
],"count":3}"#;

fn read_with(mut file: impl Read, options: ReadOptions) -> Result<(Vec<KeyLine>, Summary), String> {
    let mut lines = Vec::new();
    let each = &mut |line| {
        lines.push(line);
        Ok(())
    };
    let summary = read_json(&mut file, options, each).map_err(|error| error.to_string())?;
    Ok((lines, summary))
}

fn read(file: &[u8]) -> Result<Vec<KeyLine>, String> {
    read_with(file, ReadOptions::default()).map(|(lines, _)| lines)
}

fn content(value: &[u8]) -> ExportedValue {
    ExportedValue { value: Some(Value(value.to_vec().into())), ..ExportedValue::default() }
}

fn line(key: impl Into<Key>, value: &[u8]) -> KeyLine {
    KeyLine { key: key.into(), latest: content(value), siblings: Vec::new() }
}

fn export(lines: &[KeyLine], keyspace: KeyspaceKind) -> Vec<u8> {
    let mut file = Vec::new();
    let mut writer = LineWriter::new(&mut file, keyspace).unwrap();
    lines.iter().for_each(|line| writer.write_key(line).unwrap());
    writer.finish().unwrap();
    file
}

/// Returns a file as editors, PowerShell and `jq` save it. serde_json also sorts the fields, as `jq -S` does.
fn saved_forms(file: &[u8]) -> Vec<Vec<u8>> {
    let text = str::from_utf8(file).unwrap();
    let objects: Vec<serde_json::Value> = serde_json::Deserializer::from_str(text).into_iter().flatten().collect();
    vec![
        file.to_vec(),
        text.trim_end().into(),
        format!("\u{feff}\n{}", text.replace('\n', " \r\n\r\n")).into(),
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        String::from_iter(objects.iter().map(|object| format!("{object:#}\n"))).into(),
        serde_json::to_vec_pretty(&objects).unwrap(),
    ]
}

#[track_caller]
fn assert_reads(file: &str, lines: &[KeyLine], expected: &Summary) {
    for form in saved_forms(file.as_bytes()) {
        let (found, summary) = read_with(&form[..], ReadOptions::default()).unwrap();
        assert_eq!((&found[..], &summary), (lines, expected), "{}", form.escape_ascii());
    }
}

#[test]
fn any_keys_survive_an_export_in_any_saved_form() {
    const TEXT: [&str; 12] = ["a", "prod", "/", " ", "\"", "\\", "\r\n", "\0", "\x7f", "é", "🦀", "\u{feff}"];
    fn bytes(rng: &mut StdRng, least: usize, is_text: bool) -> Vec<u8> {
        let text = String::from_iter((0..rng.random_range(least..6)).map(|_| *TEXT.choose(rng).unwrap()));
        text.bytes().chain((!is_text && rng.random_bool(0.3)).then(|| rng.random::<u8>())).collect()
    }
    fn any_content(rng: &mut StdRng, may_be_delete: bool) -> ExportedValue {
        ExportedValue {
            value: (!may_be_delete || rng.random_bool(0.7)).then(|| Value(bytes(rng, 0, false).into())),
            content_type: rng.random_bool(0.3).then(|| "text/plain; a=\"b\"".to_owned()),
            expires_ms: rng.random_bool(0.3).then(|| rng.random()),
        }
    }
    for seed in seeds::all(0..200) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let is_ring = rng.random();
        let keyspace = if is_ring { KeyspaceKind::Ring } else { KeyspaceKind::Kv };
        let lines = Vec::from_iter((0..rng.random_range(0..5)).map(|_| {
            let siblings = if is_ring { rng.random_range(0..3) } else { 0 };
            KeyLine {
                key: bytes(rng, 1, is_ring).into(),
                latest: any_content(rng, siblings > 0),
                siblings: (0..siblings).map(|_| any_content(rng, true)).collect(),
            }
        }));
        let summary = Summary { keyspace, keys: lines.len() as u64, ..Summary::default() };
        for form in saved_forms(&export(&lines, keyspace)) {
            let found = read_with(&form[..], ReadOptions::default());
            assert_eq!(found.as_ref().map(|(lines, summary)| (lines, summary)), Ok((&lines, &summary)), "seed {seed}");
        }
    }
}

#[test]
fn every_cut_and_every_flipped_bit_is_noticed() {
    let lines = [line(b"\xff", b"blue"), line("b", b"\xff")];
    let file = export(&lines, KeyspaceKind::Kv);
    assert_eq!(read(&file).unwrap(), lines);
    for at in 0..file.len() - 1 {
        assert!(read(&file[..at]).is_err(), "cut at {at}");
        for bit in 0..8 {
            let mut corrupt = file.clone();
            corrupt[at] ^= 1 << bit;
            assert!(read(&corrupt).is_err(), "{}", corrupt.escape_ascii());
        }
    }
}

#[test]
fn the_exports_of_5_0_are_read_whole() {
    let mut lines = [
        line("a/color", b"blue"),
        line("a/empty", b""),
        line("a/text", "é \"q\"\n\t\x7f".as_bytes()),
        line(b"a/\xff", b"\xff\0"),
    ];
    lines[3].latest.content_type = Some("image/png".to_owned());
    let file = include_str!("../../../../../testdata/exports/5.0-kv.jsonl");
    assert_reads(file, &lines, &Summary { keys: 4, ..Summary::default() });
    assert!(read(file.replace("Ymx1ZQ==", "prod").as_bytes()).unwrap_err().contains("checksum mismatch"));

    let mut lines = [line("cart", b"pears"), line("session", b"open")];
    lines[0].siblings.push(ExportedValue { content_type: Some("text/plain".to_owned()), ..content(b"apples") });
    lines[1].latest.expires_ms = Some(2_114_541_381_327);
    let file = include_str!("../../../../../testdata/exports/5.0-ring.jsonl");
    assert_reads(file, &lines, &Summary { keyspace: KeyspaceKind::Ring, keys: 2, ..Summary::default() });
}

#[test]
fn listings_are_read_without_their_leases_and_locks() {
    let summary = Summary { keys: 2, skipped: 1, ..Summary::default() };
    assert_reads(ETCD, &[line("app/color", b"blue"), line("app/empty", b"")], &summary);
    let listed = r#"{"key":"mode","text":"prod","create_revision":2,"modify_revision":2,"version":1}
        {"key":"ttl","text":"x","create_revision":6,"modify_revision":6,"version":1,"lease":"39ce28d7b512b1b6"}
        {"key":{"base64":"YS//"},"base64":"/wA=","create_revision":3,"modify_revision":3,"version":1}"#;
    assert_reads(listed, &[line("mode", b"prod"), line(b"a/\xff", b"\xff\0")], &summary);
    let summary = Summary { skipped: 2, flagged: 1, ..summary };
    assert_reads(CONSUL, &[line("app/", b""), line("app/größe <", b"\xff\0")], &summary);
    assert_reads(r#"{"kvs":[],"more":true}"#, &[], &Summary { is_partial: true, ..Summary::default() });
    assert_reads("[]", &[], &Summary::default());
    assert_reads(r#"{"header":{"revision":5}}"#, &[], &Summary::default());
}

#[test]
fn a_bare_value_needs_the_flag() {
    let file = &br#"{"key":"a","value":"Nw=="}"#[..];
    assert!(read(file).unwrap_err().contains("add --base64"));
    assert_eq!(read_with(file, ReadOptions { is_base64: true, to_ring: false }).unwrap().0, [line("a", b"7")]);
}

#[test]
fn a_refusal_names_its_cause() {
    for (file, expected) in [
        (&br#"{"key":"mode","value":"prod"}"#[..], "could be text or base64"),
        (br#"{"muster_export":2,"keyspace":"kv"}{"key":"a","value":"prod"}"#, "could be text or base64"),
        (b"{\"key\":\"a\",\"text\":\"\"}\n\n{\"key\":\"b\",\"base64\":\"green\"}", "line 3 column 28: invalid base64"),
        (br#"{"key":"a","text":"b","base64":"Nw=="}"#, "more than one"),
        (br#"{"key":"a","text":"b","text":"c"}"#, "duplicate field `text`"),
        (br#"{"key":"a","text":8080}"#, "expected a string"),
        (br#"{"key":"a","version":1}"#, "missing field `text`"),
        (br#"{"text":"a"}"#, "missing field `key`"),
        (br#"{"prefix":"a/"}"#, "none has the field `prefix`"),
        (br#"{"kvs":[{"key":"YQ==","mod_revision":5}]}"#, "--keys-only"),
        (br#"{"muster_export":3}"#, "newer release"),
        (br#"{"keys":0,"crc32":1}"#, "no header"),
        (br#"[{"key":"a","flags":0,"value":""},"#, "truncated"),
        (b"{\"key\":\"a\",\"text\":\"gr\xf6\xdfe\"}", "line 1 is not valid UTF-8"),
        (b"app/color\nblue\n", "`etcdctl get -w json`"),
        (br#"{"key":"app/flag","mod_revision":2,"value":"true"}"#, "`etcdctl get -w json` as it is"),
        (br#"[{"kvs":[]},{"key":"app/flag","mod_revision":2,"value":"true"}]"#, "`etcdctl get -w json` as it is"),
        (br#"[] {"key":"mode","flags":0,"value":"prod"}"#, "could be text or base64"),
        (b" \r\n", "the file is empty"),
        (b"{\0}\0", "NUL byte; save the text as UTF-8"),
    ] {
        let error = read(file).unwrap_err();
        assert!(error.contains(expected) && !error.contains("UTF-8 at line"), "{}: {error}", file.escape_ascii());
    }
}

#[test]
fn endless_and_deeply_nested_input_is_refused() {
    for (start, filler, expected) in [
        ("", b'[', "recursion limit"),
        ("", b' ', "larger than"),
        ("", b'\0', "NUL byte"),
        ("{\"", b'a', "larger than"),
        ("{\"key\":", b'[', "recursion limit"),
        ("{\"header\":", b'[', "larger than"),
    ] {
        let error = read_with(start.as_bytes().chain(io::repeat(filler)), ReadOptions::default()).unwrap_err();
        assert!(error.contains(expected), "{start}: {error}");
    }
}
