use super::*;

fn put(key: &'static str) -> Step {
    Step::Put(Put::new(key, ""))
}

fn txn(then: Vec<Step>, otherwise: Vec<Step>) -> Txn {
    Txn { compares: Vec::new(), then, otherwise }
}

#[test]
fn no_branch_may_change_a_key_twice() {
    let delete = |prefix: &'static str| Step::Delete(Keys::Prefix(prefix.into()));
    let either = || Step::Txn(txn(vec![put("a")], vec![put("a")]));
    for valid in [vec![put("a"), put("b")], vec![delete("a"), delete("")], vec![either(), put("b")]] {
        assert_eq!(txn(valid.clone(), valid).validate(128), Ok(()));
    }
    for twice in [[put("a"), put("a")], [put("a"), delete("")], [delete("a"), put("a")], [either(), put("a")]] {
        assert_eq!(txn(Vec::new(), twice.to_vec()).validate(128), Err(TxnError::Duplicate("a".into())));
    }
}

#[test]
fn nested_transactions_share_the_limit() {
    let reads = |count| vec![Step::Read(Keys::ALL.into()); count];
    assert_eq!(txn(reads(128), reads(128)).validate(128), Ok(()));
    assert_eq!(txn(reads(129), reads(0)).validate(128), Err(TxnError::TooMany(128)));
    let nest = |inner| txn(vec![Step::Txn(txn(reads(inner), reads(0)))], reads(100));
    assert_eq!((nest(28).validate(128), nest(29).validate(128)), (Ok(()), Err(TxnError::TooMany(128))));
}

#[test]
fn deep_nesting_is_refused_when_it_is_decoded() {
    // No compares, one step, which is a transaction; at the end, the empty branches.
    let nested = |depth: usize| [[0, 1, 3].repeat(depth), vec![0; 3 + depth]].concat();
    assert_eq!(postcard::from_bytes::<Txn>(&nested(MAX_DEPTH)).unwrap().validate(128), Ok(()));
    let deepest = postcard::from_bytes(&nested(MAX_DEPTH)).unwrap();
    assert!(txn(vec![Step::Txn(deepest)], Vec::new()).validate(1_000).is_err(), "no replica could decode it");
    assert!(postcard::from_bytes::<Txn>(&nested(1_000_000)).is_err());
    assert!(postcard::from_bytes::<Txn>(&nested(1)).is_ok());
}
