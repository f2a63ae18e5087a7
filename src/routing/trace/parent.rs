//! Reads the trace context that clients add to statements as a comment: `/*traceparent='00-…-…-01'*/` (sqlcommenter,
//! W3C Trace Context).

/// Name of the value in the comment.
pub(super) const KEY: &str = "traceparent";

/// Context of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TraceParent {
    pub(super) trace_id: u128,
    pub(super) span_id: u64,
    /// The client records the trace.
    pub(super) is_sampled: bool,
}

/// Returns the context in the last comment that has one.
pub(super) fn find(text: &[u8]) -> Option<TraceParent> {
    let text = String::from_utf8_lossy(text);
    sql::comments(&text).into_iter().rev().find_map(|comment| {
        let value = comment.split_once(KEY)?.1.trim_start().strip_prefix('=')?.trim_start();
        parse(value.strip_prefix('\'')?.split_once('\'')?.0)
    })
}

/// Parses `version-trace_id-parent_id-flags`. Later versions may have further fields.
fn parse(value: &str) -> Option<TraceParent> {
    let mut fields = value.split('-');
    let mut field = |length: usize| {
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        fields.next().filter(|field| field.len() == length && field.bytes().all(is_hex))
    };
    let version = field(2)?;
    let trace_id = field(32)?;
    let span_id = field(16)?;
    let flags = field(2)?;
    let trace_id = u128::from_str_radix(trace_id, 16).ok().filter(|id| *id != 0)?;
    let span_id = u64::from_str_radix(span_id, 16).ok().filter(|id| *id != 0)?;
    let is_valid = version != "ff" && (version != "00" || fields.next().is_none());
    let is_sampled = u8::from_str_radix(flags, 16).ok()? & 1 == 1;
    is_valid.then_some(TraceParent { trace_id, span_id, is_sampled })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";

    #[test]
    fn context_is_read_from_comments_only() {
        let expected = |is_sampled| {
            Some(TraceParent {
                trace_id: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
                span_id: 0xb7ad_6b71_6920_3331,
                is_sampled,
            })
        };
        for (text, found) in [
            (format!("SELECT 1 /*app='x',traceparent='00-{ID}-01'*/"), expected(true)),
            (format!("/*traceparent='00-{ID}-00'*/ SELECT 1"), expected(false)),
            (format!("SELECT 1 -- traceparent = '00-{ID}-03'"), expected(true)),
            (format!("SELECT 1 /*traceparent='01-{ID}-01-more'*/"), expected(true)),
            (format!("SELECT '/*traceparent=''00-{ID}-01''*/'"), None),
            (format!("SELECT 1 /*traceparent='00-{ID}-01-more'*/"), None),
            (format!("SELECT 1 /*traceparent='ff-{ID}-01'*/"), None),
            (format!("SELECT 1 /*traceparent='00-{}-01'*/", ID.to_uppercase()), None),
            (format!("SELECT 1 /*traceparent='00-{ID}'*/"), None),
            (format!("SELECT 1 /*traceparent='00-{ID}-01"), None),
            (format!("SELECT 1 /*traceparent='00-{:032}-{:016}-01'*/", 0, 1), None),
            (format!("SELECT 1 /*traceparent='00-{:032}-{:016}-01'*/", 1, 0), None),
        ] {
            assert_eq!(find(text.as_bytes()), found, "{text}");
        }
    }
}
