//! Parses any bytes as pool_passwd, with and without a key. It must not panic.
#![no_main]

use auth::pool_key::PoolKey;
use auth::pool_passwd::PoolPasswd;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let key = PoolKey::new(b"a key");
    for key in [None, key.as_ref()] {
        let (passwords, _) = PoolPasswd::parse(bytes, "pool_passwd", key);
        let _ = passwords.get("u");
    }
});
