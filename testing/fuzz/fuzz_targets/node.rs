//! Fuzzes the node's parser that the variable `TARGET` names, starting from its samples.
#![no_main]

use std::path::Path;
use std::sync::OnceLock;

static PARSER: OnceLock<fn(&[u8])> = OnceLock::new();

fn select_parser() {
    let wanted = std::env::var("TARGET").unwrap_or_default();
    let targets = [muster_node_api::fuzz::TARGETS, muster_server::fuzz::TARGETS, muster_replication::fuzz::TARGETS, muster_store::fuzz::TARGETS].concat();
    let Some(((_, parser), samples)) = targets.iter().find(|((name, _), _)| *name == wanted) else {
        panic!("set TARGET to one of {:?}", Vec::from_iter(targets.iter().map(|((name, _), _)| name)));
    };
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/node");
    std::fs::create_dir_all(&corpus).unwrap();
    for (number, sample) in samples().iter().enumerate() {
        std::fs::write(corpus.join(format!("{wanted}-{number}")), sample).unwrap();
    }
    PARSER.get_or_init(|| *parser);
}

libfuzzer_sys::fuzz_target!(init: select_parser(), |data: &[u8]| PARSER.wait()(data));
