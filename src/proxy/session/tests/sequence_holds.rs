//! The hold of a connection with values for `lastval()`, in virtual time.

use std::time::Duration;

use super::fixture::{PRIMARY, SessionFixture, catalog, complete, query};
use crate::session::SessionEvent;
use base::types::SessionSlot;
use base::wire::backend::{self, TxStatus};

/// Advances the clock. If the session then saves its values, answers with 7 and returns true.
fn saves_after(fixture: &mut SessionFixture, milliseconds: u64) -> bool {
    fixture.shared.now += Duration::from_millis(milliseconds);
    fixture.step(|session, ctx| session.on_event(ctx, SessionEvent::TimeLimit));
    let is_saving = fixture.sent_to(PRIMARY).concat().contains("pgbalancer_sequences");
    if is_saving {
        let mut answer = Vec::new();
        backend::put_data_row(&mut answer, &[Some(b"7")]);
        answer.extend(complete("FETCH 1", TxStatus::Idle));
        fixture.node_sends(PRIMARY, &answer);
    }
    is_saving
}

#[test]
fn hold_gives_way_unless_a_function_has_asked() {
    for has_asked in [false, true] {
        let mut fixture = SessionFixture::new("sessions_per_child = 2\npool_mode = transaction");
        fixture.set_catalog(&catalog().builtins("nextval lastval", 'v').functions(
            "last",
            'v',
            "SELECT lastval()",
        ));
        let next = "SELECT nextval('s')";
        for sql in [next, "SELECT last()", next].into_iter().take(if has_asked { 3 } else { 1 }) {
            fixture.run_query(sql, PRIMARY, "SELECT 1", TxStatus::Idle);
        }
        assert!(!saves_after(&mut fixture, 10));
        fixture.step(|_, ctx| {
            let request = ctx.client.checkout_request(Duration::ZERO);
            ctx.pool.wait_outside(SessionSlot(9), request, PRIMARY, ctx.client.key(), ctx.shared.now);
        });
        assert_eq!(saves_after(&mut fixture, 5), !has_asked);
        assert!(!has_asked || saves_after(&mut fixture, 250));
        fixture.pool.stop_waiting_outside(SessionSlot(9));
        fixture.client_sends(&query("SELECT lastval()"));
        assert!(fixture.sent_to(PRIMARY).concat().contains("THEN '7'"));
    }
}
