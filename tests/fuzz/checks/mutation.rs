//! Changes valid input. Random bytes alone rarely get past a JSON parser.

const NUMBERS: [&str; 10] = [
    "0",
    "-1",
    "4",
    "128",
    "65536",
    "4294967295",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "1e99",
];

/// The first byte chooses a seed, and each further four bytes describe a change.
pub(crate) fn mutate(seeds: &[Vec<u8>], choices: &[u8]) -> Vec<u8> {
    let Some((seed, changes)) = choices.split_first() else { return Vec::new() };
    let mut bytes = seeds[usize::from(*seed) % seeds.len()].clone();
    for &[kind, high, low, value] in changes.as_chunks().0 {
        let at = usize::from(u16::from_be_bytes([high, low])) % (bytes.len() + 1);
        let (range, new) = match kind % 8 {
            0 => (at..at, vec![value]),
            1 => (at..bytes.len().min(at + 1), vec![value % 128]),
            2 => (at..bytes.len().min(at + usize::from(value)), Vec::new()),
            _ => {
                let start = at + bytes[at..].iter().take_while(|it| !it.is_ascii_digit()).count();
                let end = start + bytes[start..].iter().take_while(|it| it.is_ascii_digit()).count();
                (start..end, NUMBERS[usize::from(value) % NUMBERS.len()].into())
            }
        };
        bytes.splice(range, new);
    }
    bytes
}
