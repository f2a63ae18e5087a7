//! Which sessions get no ticks.

use super::fixture::{SessionFixture, query};
use crate::session::SessionTable;
use base::types::SessionSlot;

fn becomes_dormant(fixture: SessionFixture) -> bool {
    let SessionFixture { mut wire, pool, shared, client, session, .. } = fixture;
    let now = shared.now;
    let mut table = SessionTable::new(1, pool, shared);
    table.add(client, session);
    table.tick_sessions(&mut wire, now);
    let is_dormant = table.is_dormant(SessionSlot(0));
    table.run_step(&mut wire, SessionSlot(0), |_, _| {});
    assert!(!table.is_dormant(SessionSlot(0)), "each step brings the ticks back");
    is_dormant
}

#[test]
fn only_idle_sessions_without_a_deadline_get_no_ticks() {
    assert!(becomes_dormant(SessionFixture::new("")));
    assert!(!becomes_dormant(SessionFixture::without_login("")));
    assert!(!becomes_dormant(SessionFixture::new("client_idle_limit = 60")));

    let mut with_token = SessionFixture::new("");
    with_token.client.set_expiry(Some(u64::MAX));
    assert!(!becomes_dormant(with_token));

    let mut busy = SessionFixture::new("");
    busy.client_sends(&query("SELECT * FROM t"));
    assert!(!becomes_dormant(busy));
}
