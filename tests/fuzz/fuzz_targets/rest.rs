//! Sends any request head to the REST API. It must not panic or accept a token.
#![no_main]

use admin::AccessLevel;
use auth::token::Tokens;
use daemon::rest::{EventQuery, MatchedEndpoint, Peer, Policy, RequestHead};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|fields: (String, String, Option<String>, Option<String>, Option<String>, Option<String>)| {
    let (method, target, host, origin, authorization, last_event) = &fields;
    let head = RequestHead {
        method,
        target,
        host: host.as_deref(),
        origin: origin.as_deref(),
        authorization: authorization.as_deref(),
        last_event: last_event.as_deref(),
        ..RequestHead::default()
    };
    let policy = Policy { requires_token: true, ..Policy::default() };
    let peer = Peer::Ip([192, 0, 2, 1].into());
    let _ = policy.check_host(&head, peer);
    assert!(
        policy
            .authorize(AccessLevel::Viewer, &head, peer, &|token| Tokens::new(b"secret").check(token, 0))
            .is_err()
    );
    if let Ok(found) = MatchedEndpoint::find(&head) {
        let _ = (found.path_number(), EventQuery::parse(&found, &head));
    }
});
