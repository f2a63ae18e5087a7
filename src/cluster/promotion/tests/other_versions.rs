//! Tests of records that an earlier or a later version has written.

use serde_json::{Value, json};

use super::*;

/// Returns a record in which node 1 has replaced node 0.
fn after_failover() -> Value {
    let mut record = record("", &[]);
    let nodes = cluster([None, Some(primary(&[100], 200)), None]);
    record.grant_rewind_permits(&nodes, 1, true);
    record.note_primary(&nodes, 1, unix_time(20));
    json!(record)
}

fn parse(json: &Value) -> Record {
    Record::parse(json.to_string().as_bytes()).unwrap()
}

fn without(pointer: &str) -> Record {
    let mut json = after_failover();
    let (parent, name) = pointer.rsplit_once('/').unwrap();
    json.pointer_mut(parent).unwrap().as_object_mut().unwrap().remove(name).unwrap();
    parse(&json)
}

#[test]
fn missing_fact_is_unknown_and_keeps_the_other_facts() {
    let nodes = cluster([Some(primary(&[], 100)), None, None]);
    for pointer in
        ["/slots/receivers", "/aliases", "/absent", "/primary/watch", "/excluded/host0:5432/timeline"]
    {
        let record = without(pointer);
        assert!(!record.may_be_outdated() && record.exclusion(&nodes[0]).is_some(), "{pointer}");
    }
    for pointer in ["/trust", "/names", "/unwatched", "/primary/samples", "/primary/system_id"] {
        let record = without(pointer);
        assert!(record.may_be_outdated() && record.exclusion(&nodes[0]).is_some(), "{pointer}");
    }
    assert!(without("/excluded").may_be_outdated());
}

#[test]
fn rewind_permit_with_an_unknown_condition_is_void() {
    let mut json = after_failover();
    assert!(!parse(&json).rewind_permits.is_empty());
    json["rewind_permits"]["host0:5432"]["until"] = 5.into();
    let record = parse(&json);
    assert!(record.rewind_permits.is_empty() && record.primary.is_some());
}

#[test]
fn unknown_fields_survive_a_round_and_a_merge() {
    let places = ["", "/primary", "/primary/synchronous", "/excluded/host0:5432", "/slots"];
    let mut json = after_failover();
    for place in places {
        json.pointer_mut(place).unwrap()["added"] = place.into();
    }
    let nodes = cluster([None, Some(primary(&[100], 300)), None]);
    let mut observed = parse(&json);
    observed.note_primary(&nodes, 1, unix_time(21));
    let mut merged = parse(&after_failover());
    merged.note_primary(&nodes, 1, unix_time(21));
    merged.merge(
        &parse(&json),
        &nodes.iter().map(|it| it.backend.clone()).collect::<Vec<_>>(),
        unix_time(21),
    );
    for written in [json!(observed), json!(merged)] {
        for place in places {
            assert_eq!(written.pointer(place).unwrap()["added"], place);
        }
    }
}
