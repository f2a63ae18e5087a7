//! Parses WAL positions and WAL file names.

/// A WAL position in bytes.
pub type Lsn = u64;

/// Parses a WAL position in PostgreSQL's format: two hexadecimal numbers, `16/B374D848`.
pub fn parse_lsn(text: &str) -> Option<Lsn> {
    let (high, low) = text.split_once('/')?;
    let half = |part: &str| if part.len() <= 8 { u32::from_str_radix(part, 16).ok() } else { None };
    Some(u64::from(half(high)?) << 32 | u64::from(half(low)?))
}

/// Returns the end of the last WAL record: the position that a standby reports after its replay.
///
/// `text` has the insert position, and the sizes of a WAL segment and a WAL page. If a record ends with its
/// page, the insert position is already behind the header of the next page. A standby gets there only with
/// the next record.
pub fn parse_last_record_end(text: &str) -> Option<Lsn> {
    const SEGMENT_HEADER: u64 = 40;
    const PAGE_HEADER: u64 = 24;
    let mut parts = text.split(' ');
    let position = parse_lsn(parts.next()?)?;
    let mut offset = || Some(position % parts.next()?.parse::<u64>().ok().filter(|size| *size > 0)?);
    Some(match (offset(), offset()) {
        (Some(SEGMENT_HEADER), _) => position - SEGMENT_HEADER,
        (_, Some(PAGE_HEADER)) => position - PAGE_HEADER,
        _ => position,
    })
}

/// Returns the timeline in a WAL file name: the first 8 of 24 hexadecimal digits.
pub fn parse_timeline(file: &str) -> Option<u32> {
    const LENGTH: usize = 24;
    if file.len() != LENGTH {
        return None;
    }
    let digits = file.get(..8)?;
    u32::from_str_radix(digits, 16).ok()
}

/// Insert position of the primary, and the sizes of a WAL segment and a WAL page in bytes.
///
/// Not the flush position: with `synchronous_commit = off` a commit may be visible before it is flushed.
pub const INSERT_POSITION_SQL: &str = "pg_catalog.concat_ws(' ', pg_catalog.pg_current_wal_insert_lsn(), \
    pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_segment_size')), pg_catalog.current_setting('wal_block_size'))";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_positions_are_parsed() {
        let cases = [
            ("0/0", Some(0)),
            ("16/B374D848", Some(0x16_B374_D848)),
            ("FFFFFFFF/FFFFFFFF", Some(u64::MAX)),
            ("", None),
            ("1", None),
            ("1/", None),
            ("123456789/0", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_lsn(text), expected, "{text}");
        }
    }

    #[test]
    fn last_record_ends_before_the_next_page_header() {
        let cases = [
            ("0/2000028 16777216 8192", Some(0x200_0000)),
            ("0/2004018 16777216 8192", Some(0x200_4000)),
            // Records that are continued on a page may end at these offsets.
            ("0/2004028 16777216 8192", Some(0x200_4028)),
            ("0/2004030 16777216 8192", Some(0x200_4030)),
            ("0/2004018 16777216 32768", Some(0x200_4018)),
            ("0/2004018", Some(0x200_4018)),
            ("0/2004018 0 x", Some(0x200_4018)),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_last_record_end(text), expected, "{text}");
        }
    }

    #[test]
    fn timelines_are_parsed() {
        let cases = [
            ("0000000A0000000000000016", Some(10)),
            ("0000000A", None),
            ("x000000A0000000000000016", None),
            ("\u{e9}00000A0000000000000016", None),
            ("", None),
        ];
        for (file, expected) in cases {
            assert_eq!(parse_timeline(file), expected, "{file}");
        }
    }
}
