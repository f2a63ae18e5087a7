//! Kerberos logins with the GSSAPI library of MIT.
//!
//! The crate libgssapi takes keytabs and caches only from the environment. That cannot change at a reload, while threads
//! run, and it allows no second ticket cache for a renewal.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const COMPLETE: u32 = 0;
const CONTINUE_NEEDED: u32 = 1;
const NO_CREDENTIAL: u32 = 7 << 16;
const FAILURE: u32 = 13 << 16;
const MUTUAL_FLAG: u32 = 2;
const INDEFINITE: u32 = u32::MAX;

// Uses of a credential.
const INITIATE: c_int = 1;
const ACCEPT: c_int = 2;

// Kinds of status codes.
const MAJOR_CODE: c_int = 1;
const MINOR_CODE: c_int = 2;

const KERBEROS: Oid = Oid::new(b"\x2a\x86\x48\x86\xf7\x12\x01\x02\x02");
const SPNEGO: Oid = Oid::new(b"\x2b\x06\x01\x05\x05\x02");
const HOST_BASED_SERVICE: Oid = Oid::new(b"\x2a\x86\x48\x86\xf7\x12\x01\x02\x01\x04");

type Opaque = *mut c_void;

#[repr(C)]
struct Oid {
    length: u32,
    bytes: *const u8,
}

impl Oid {
    const fn new(bytes: &'static [u8]) -> Oid {
        Oid { length: bytes.len() as u32, bytes: bytes.as_ptr() }
    }
}

/// `gss_buffer_desc` for bytes, `gss_OID_set_desc` for OIDs.
#[repr(C)]
struct Slice<T> {
    length: usize,
    items: *const T,
}

impl<T> Slice<T> {
    fn of(items: &[T]) -> Slice<T> {
        Slice { length: items.len(), items: items.as_ptr() }
    }
}

/// `gss_key_value_set_desc`.
#[repr(C)]
struct Store {
    count: u32,
    pairs: *const [*const c_char; 2],
}

#[link(name = "gssapi_krb5")]
unsafe extern "C" {
    fn gss_acquire_cred_from(
        minor: &mut u32,
        name: Opaque,
        lifetime: u32,
        mechanisms: &Slice<Oid>,
        usage: c_int,
        store: &Store,
        credential: &mut Opaque,
        actual_mechanisms: Opaque,
        actual_lifetime: &mut u32,
    ) -> u32;
    fn gss_set_neg_mechs(minor: &mut u32, credential: Opaque, mechanisms: &Slice<Oid>) -> u32;
    fn gss_accept_sec_context(
        minor: &mut u32,
        context: &mut Opaque,
        credential: Opaque,
        input: &Slice<u8>,
        bindings: Opaque,
        client: &mut Opaque,
        mechanism: Opaque,
        output: &mut Output,
        flags: Opaque,
        lifetime: Opaque,
        delegated: Opaque,
    ) -> u32;
    fn gss_init_sec_context(
        minor: &mut u32,
        credential: Opaque,
        context: &mut Opaque,
        service: Opaque,
        mechanism: &Oid,
        flags: u32,
        lifetime: u32,
        bindings: Opaque,
        input: &Slice<u8>,
        actual_mechanism: Opaque,
        output: &mut Output,
        actual_flags: Opaque,
        actual_lifetime: &mut u32,
    ) -> u32;
    fn gss_import_name(minor: &mut u32, text: &Slice<u8>, kind: &Oid, name: &mut Opaque) -> u32;
    fn gss_canonicalize_name(minor: &mut u32, name: Opaque, mechanism: &Oid, result: &mut Opaque) -> u32;
    fn gss_display_name(minor: &mut u32, name: Opaque, text: &mut Output, kind: Opaque) -> u32;
    fn gss_display_status(
        minor: &mut u32,
        code: u32,
        kind: c_int,
        mechanism: Opaque,
        position: &mut u32,
        text: &mut Output,
    ) -> u32;
    fn gss_release_buffer(minor: &mut u32, buffer: &mut Output) -> u32;
    fn gss_release_name(minor: &mut u32, name: &mut Opaque) -> u32;
    fn gss_release_cred(minor: &mut u32, credential: &mut Opaque) -> u32;
    fn gss_delete_sec_context(minor: &mut u32, context: &mut Opaque, output: Opaque) -> u32;
}

#[link(name = "krb5")]
unsafe extern "C" {
    fn krb5_init_context(context: &mut Opaque) -> i32;
    fn krb5_free_context(context: Opaque);
    fn krb5_cc_resolve(context: Opaque, name: *const c_char, cache: &mut Opaque) -> i32;
    fn krb5_cc_destroy(context: Opaque, cache: Opaque) -> i32;
    fn krb5_get_time_offsets(context: Opaque, seconds: &mut i32, microseconds: &mut i32) -> i32;
}

/// Bytes that the library has allocated.
#[repr(transparent)]
struct Output(Slice<u8>);

impl Output {
    fn new() -> Output {
        Output(Slice { length: 0, items: null() })
    }

    fn to_vec(&self) -> Vec<u8> {
        if self.0.items.is_null() {
            return Vec::new();
        }
        // SAFETY: the library has set pointer and length, and the bytes live until the drop.
        unsafe { std::slice::from_raw_parts(self.0.items, self.0.length) }.to_vec()
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        // SAFETY: the buffer is empty, or was allocated by the library.
        unsafe { gss_release_buffer(&mut 0, self) };
    }
}

enum Kind {
    Name,
    Credential,
    Context,
}

/// Owns an object of the library; null until a call has created it.
struct Handle(Opaque, Kind);

// SAFETY: the objects are not bound to a thread.
unsafe impl Send for Handle {}
// SAFETY: the library locks names and credentials itself. Contexts are used only through `&mut`.
unsafe impl Sync for Handle {}

impl Handle {
    fn new(kind: Kind) -> Handle {
        Handle(null_mut(), kind)
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // SAFETY: the object has this kind and no other owner. All three functions accept null.
        unsafe {
            match self.1 {
                Kind::Name => gss_release_name(&mut 0, &mut self.0),
                Kind::Credential => gss_release_cred(&mut 0, &mut self.0),
                Kind::Context => gss_delete_sec_context(&mut 0, &mut self.0, null_mut()),
            }
        };
    }
}

/// Makes a call with a place for its minor status. Returns true if the exchange is complete.
fn call(function: impl FnOnce(&mut u32) -> u32) -> Result<bool, String> {
    let mut minor = 0;
    match function(&mut minor) {
        COMPLETE => Ok(true),
        CONTINUE_NEEDED => Ok(false),
        major if minor == 0 => Err(describe(major, MAJOR_CODE)),
        FAILURE | NO_CREDENTIAL => Err(describe(minor, MINOR_CODE)),
        major => Err(format!("{}: {}", describe(major, MAJOR_CODE), describe(minor, MINOR_CODE))),
    }
}

fn describe(code: u32, kind: c_int) -> String {
    let mut text = Output::new();
    // SAFETY: any code is allowed, and the mechanism is optional.
    unsafe { gss_display_status(&mut 0, code, kind, null_mut(), &mut 0, &mut text) };
    // The text may contain names that the peer has chosen.
    String::from_utf8_lossy(&text.to_vec()).replace(char::is_control, "?")
}

/// Returns the library's name for a keytab or cache of this type.
fn location(prefix: &str, path: &Path) -> Result<CString, String> {
    CString::new([prefix.as_bytes(), path.as_os_str().as_bytes()].concat()).map_err(|error| error.to_string())
}

fn acquire(usage: c_int, mechanisms: &[Oid], store: &[(&CStr, CString)]) -> Result<Handle, String> {
    let pairs: Vec<_> = store.iter().map(|(key, value)| [key.as_ptr(), value.as_ptr()]).collect();
    let store = Store { count: pairs.len() as u32, pairs: pairs.as_ptr() };
    let mechanisms = Slice::of(mechanisms);
    let mut found = Handle::new(Kind::Credential);
    // SAFETY: the arrays and strings outlive the call, and the null arguments are optional.
    call(|minor| unsafe {
        gss_acquire_cred_from(
            minor,
            null_mut(),
            INDEFINITE,
            &mechanisms,
            usage,
            &store,
            &mut found.0,
            null_mut(),
            &mut 0,
        )
    })?;
    Ok(found)
}

/// Server side of one login. Its calls use files, but never the KDC.
pub struct Acceptor {
    context: Handle,
    credential: Handle,
}

impl Acceptor {
    /// Accepts tickets for each principal of the keytab.
    ///
    /// # Errors
    /// The keytab cannot be read, or is empty.
    pub fn new(keytab: &Path, replay_cache: &Path) -> Result<Acceptor, String> {
        let store = [(c"keytab", location("FILE:", keytab)?), (c"rcache", location("file2:", replay_cache)?)];
        let credential = acquire(ACCEPT, &[KERBEROS, SPNEGO], &store)?;
        // Otherwise SPNEGO offers each installed mechanism, such as NTLM.
        // SAFETY: the credential is valid, and the library copies the set.
        call(|minor| unsafe { gss_set_neg_mechs(minor, credential.0, &Slice::of(&[KERBEROS])) })?;
        Ok(Acceptor { context: Handle::new(Kind::Context), credential })
    }

    /// Handles a token. Returns the reply, and the client's principal as soon as it is proved.
    ///
    /// # Errors
    /// The token is invalid, expired or replayed.
    pub fn step(&mut self, token: &[u8]) -> Result<(Vec<u8>, Option<String>), String> {
        let mut client = Handle::new(Kind::Name);
        let mut reply = Output::new();
        let mut name = Output::new();
        let context = &mut self.context.0;
        let credential = self.credential.0;
        let token = Slice::of(token);
        let none = null_mut();
        // SAFETY: the handles and the token are valid, and the null arguments are optional.
        let is_complete = call(|minor| unsafe {
            gss_accept_sec_context(
                minor,
                context,
                credential,
                &token,
                none,
                &mut client.0,
                none,
                &mut reply,
                none,
                none,
                none,
            )
        })?;
        if !is_complete {
            return Ok((reply.to_vec(), None));
        }
        // SAFETY: the completed exchange has set the name.
        call(|minor| unsafe { gss_display_name(minor, client.0, &mut name, none) })?;
        let principal = String::from_utf8(name.to_vec()).map_err(|_| "the principal is not valid UTF-8")?;
        Ok((reply.to_vec(), Some(principal)))
    }
}

/// A ticket cache in the memory of this process.
struct MemoryCache(CString);

impl MemoryCache {
    fn new() -> Result<MemoryCache, String> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed).to_string();
        location("MEMORY:pgbalancer", Path::new(&number)).map(MemoryCache)
    }

    /// Logs in to the KDC as the first principal of the keytab.
    fn log_in(&self, keytab: &Path) -> Result<Handle, String> {
        acquire(
            INITIATE,
            &[KERBEROS],
            &[(c"client_keytab", location("FILE:", keytab)?), (c"ccache", self.0.clone())],
        )
    }

    /// Frees the tickets. Returns the offset of the KDC's clock in seconds, which is stored with them.
    fn clear(&self) -> Option<i32> {
        let mut context = null_mut();
        let mut cache = null_mut();
        let mut seconds = 0;
        // SAFETY: context and cache are used only after their creation has succeeded, and are freed once.
        unsafe {
            if krb5_init_context(&mut context) != 0 {
                return None;
            }
            let is_found = krb5_cc_resolve(context, self.0.as_ptr(), &mut cache) == 0;
            if is_found {
                krb5_get_time_offsets(context, &mut seconds, &mut 0);
                krb5_cc_destroy(context, cache);
            }
            krb5_free_context(context);
            is_found.then_some(seconds)
        }
    }
}

impl Drop for MemoryCache {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Logs in to the KDC, and returns by how many seconds its clock is ahead. Blocks.
///
/// # Errors
/// The keytab cannot be read, or the KDC does not answer or rejects its key.
pub fn find_clock_offset(keytab: &Path) -> Result<i32, String> {
    let cache = MemoryCache::new()?;
    cache.log_in(keytab)?;
    cache.clear().ok_or_else(|| "could not open the ticket cache".to_owned())
}

/// A ticket for one service. Until it expires, logins with it need neither the KDC nor DNS.
pub struct Ticket {
    service: Handle,
    credential: Handle,
    _cache: MemoryCache,
}

/// Client side of one login.
pub struct Initiator(Handle);

impl Ticket {
    /// Gets a ticket for `SERVICE@HOST` from the KDC, and returns it with its lifetime. Blocks.
    ///
    /// # Errors
    /// As [`find_clock_offset`], or the KDC does not know the service.
    pub fn fetch(keytab: &Path, service_name: &str) -> Result<(Ticket, Duration), String> {
        let mut name = Handle::new(Kind::Name);
        let mut service = Handle::new(Kind::Name);
        let text = Slice::of(service_name.as_bytes());
        // SAFETY: the library copies the text and the OID.
        call(|minor| unsafe { gss_import_name(minor, &text, &HOST_BASED_SERVICE, &mut name.0) })?;
        // Otherwise each login looks up the host.
        // SAFETY: the name is valid.
        call(|minor| unsafe { gss_canonicalize_name(minor, name.0, &KERBEROS, &mut service.0) })?;
        let cache = MemoryCache::new()?;
        let ticket = Ticket { service, credential: cache.log_in(keytab)?, _cache: cache };
        let mut seconds = 0;
        ticket.step(&mut Handle::new(Kind::Context), &[], &mut Output::new(), &mut seconds)?;
        Ok((ticket, Duration::from_secs(seconds.into())))
    }

    /// Starts a login, and returns the token for the server.
    ///
    /// # Errors
    /// The ticket has expired.
    pub fn start(&self) -> Result<(Initiator, Vec<u8>), String> {
        let mut context = Handle::new(Kind::Context);
        let mut token = Output::new();
        self.step(&mut context, &[], &mut token, &mut 0)?;
        Ok((Initiator(context), token.to_vec()))
    }

    /// Checks the reply of the server.
    ///
    /// # Errors
    /// The server has rejected the ticket, or has not proved that it has the key of the service.
    pub fn finish(&self, login: &mut Initiator, reply: &[u8]) -> Result<(), String> {
        let is_complete = self.step(&mut login.0, reply, &mut Output::new(), &mut 0)?;
        is_complete.then_some(()).ok_or_else(|| "the reply of the server is incomplete".to_owned())
    }

    fn step(
        &self,
        context: &mut Handle,
        input: &[u8],
        output: &mut Output,
        lifetime: &mut u32,
    ) -> Result<bool, String> {
        let credential = self.credential.0;
        let service = self.service.0;
        let input = Slice::of(input);
        let none = null_mut();
        // SAFETY: the handles and the input are valid, and the null arguments are optional.
        call(|minor| unsafe {
            gss_init_sec_context(
                minor,
                credential,
                &mut context.0,
                service,
                &KERBEROS,
                MUTUAL_FLAG,
                0,
                none,
                &input,
                none,
                output,
                none,
                lifetime,
            )
        })
    }
}
