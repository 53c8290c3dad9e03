//! Feeds random bytes to each decoder of requests and files, as `node/server/src/fuzz` does for the node:
//!
//! ```sh
//! MUSTER_FUZZ=10000000 cargo test --release -p muster-registry --lib fuzz -- --nocapture
//! ```

use std::net::Ipv4Addr;

use muster_api::registry::{BootstrapRecord, Registration};
use muster_test_support::fuzz;
use uuid::Uuid;

use crate::member::Member;
use crate::store;

type Samples = fn() -> Vec<Vec<u8>>;

const TARGETS: &[(fuzz::Target, Samples)] = &[
    (("nodes", store::fuzz_nodes_file), store::sample_nodes_files),
    (("foundings", store::fuzz_records_file), store::sample_records_files),
    (("registration", registration), registrations),
];

/// The body of a registration, and of a bootstrap record.
fn registration(bytes: &[u8]) {
    if let Ok(registration) = serde_json::from_slice::<Registration>(bytes)
        && let Ok(member) = Member::new(Uuid::from_u128(1), registration, Ipv4Addr::LOCALHOST.into())
    {
        let text = serde_json::to_vec(&member).expect("it is written");
        assert_eq!(serde_json::from_slice::<Member>(&text).expect("and read"), member);
    }
    let _: Result<BootstrapRecord, _> = serde_json::from_slice(bytes);
}

fn registrations() -> Vec<Vec<u8>> {
    [
        r#"{"name":"n1","cluster":"muster","http":"0.0.0.0:8050","peer":"[::]:8051"}"#,
        r#"{"name":"n","cluster":"c","http":"a:1","peer":"10.0.0.1:2","advertise":"host.example","bootstrap_expect":3}"#,
        r#"{"cluster_id":"00000000-0000-0000-0000-000000000001","founder":"00000000-0000-0000-0000-000000000002"}"#,
    ]
    .map(|text| text.as_bytes().to_vec())
    .to_vec()
}

#[test]
fn every_decoder_takes_anything() {
    for (target, samples) in TARGETS {
        let samples = samples();
        samples.iter().for_each(|sample| target.1(sample));
        fuzz::run_all(&[*target], |_| samples.clone(), |_| 3_000);
    }
}
