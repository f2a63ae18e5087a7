//! The value of `events --since`.

use std::str::FromStr;

use base::sys::clock;

const DAY: u64 = 24 * 3600;

const EXPECTED: &str = "expected a duration such as 15m, a time such as 14:30 or \"2027-01-08 14:30\", or the number of an event";

/// Where a list or stream of events begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Since {
    /// After the event with this number.
    Event(u64),
    /// At this time (Unix seconds).
    Time(u64),
}

impl Since {
    /// Returns the query parameter of the REST API.
    pub(super) fn parameter(self) -> String {
        match self {
            Since::Event(number) => format!("since={number}"),
            Since::Time(seconds) => format!("since_time={seconds}"),
        }
    }
}

impl FromStr for Since {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Since, Self::Err> {
        match text.parse() {
            Ok(number) => Ok(Since::Event(number)),
            Err(_) => parse_time(text.trim(), clock::unix_seconds()).map(Since::Time).ok_or(EXPECTED),
        }
    }
}

/// Returns the Unix time for a duration before `now`, for a timestamp, or for the last time that the clock showed a time of day.
fn parse_time(text: &str, now: u64) -> Option<u64> {
    if let Ok(duration) = humantime::parse_duration(text) {
        return Some(now.saturating_sub(duration.as_secs()));
    }
    if let Some((date, time)) = text.split_once(['T', ' ']) {
        return parse_timestamp(date, time);
    }
    if !text.contains(':') {
        return parse_timestamp(text, "00:00");
    }
    let on_day_of = |day| parse_timestamp(&clock::local_format("%Y-%m-%d", day), text);
    match on_day_of(now)? {
        today if today <= now => Some(today),
        _ => on_day_of(now.saturating_sub(DAY)),
    }
}

/// A time without a zone is local, like the times that `bctl` prints.
fn parse_timestamp(date: &str, time: &str) -> Option<u64> {
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let time = time.trim_end();
    let seconds = if time.matches(':').count() == 1 { ":00" } else { "" };
    let as_utc = clock::to_unix_seconds(humantime::parse_rfc3339(&format!("{date}T{time}{seconds}Z")).ok()?);
    let offset = match zone {
        // The offset depends on the result, near a change to or from daylight saving time.
        "" => clock::local_offset(as_utc.saturating_add_signed(-clock::local_offset(as_utc))),
        "Z" => 0,
        _ => parse_offset(zone)?,
    };
    Some(as_utc.saturating_add_signed(-offset))
}

/// Returns the seconds of an offset such as `+02`, `+0530` or `-03:30`.
fn parse_offset(zone: &str) -> Option<i64> {
    let digits = zone.strip_prefix(['+', '-'])?.replacen(':', "", 1);
    let (hours, minutes) = digits.split_at_checked(2)?;
    let hours: u8 = hours.parse().ok()?;
    let minutes: u8 = if minutes.is_empty() { 0 } else { minutes.parse().ok()? };
    let seconds = i64::from(hours) * 3600 + i64::from(minutes) * 60;
    Some(if zone.starts_with('-') { -seconds } else { seconds })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-15 08:00:00 UTC.
    const NOW: u64 = 1_800_000_000;

    #[test]
    fn durations_and_timestamps_are_read() {
        for (text, ago) in [
            ("15m", 900),
            ("1h 30min", 5400),
            ("100years", NOW),
            ("2027-01-15T07:59:30.5Z", 30),
            ("2027-01-15 09:00+02", 3600),
            ("2027-01-15 04:00:00 -03:30", 1800),
            (&clock::local_text(NOW - 7), 7),
            (&clock::local_format("%H:%M", NOW - 60), 60),
            (&clock::local_format("%H:%M:%S", NOW + 1), DAY - 1),
        ] {
            assert_eq!(parse_time(text, NOW), Some(NOW - ago), "{text}");
        }
        assert_eq!(parse_time("2027-01-15", NOW), parse_time("2027-01-15 00:00", NOW));
    }

    #[test]
    fn number_is_an_event() {
        assert_eq!("15".parse(), Ok(Since::Event(15)));
        for wrong in
            ["", "-1", "15x", "soon", "25:00", "2027-02-30", "2027-01-15 08:00+2", "2027-01-15 08:00+aü"]
        {
            assert_eq!(wrong.parse::<Since>(), Err(EXPECTED), "{wrong}");
        }
    }
}
