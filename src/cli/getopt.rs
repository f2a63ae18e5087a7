//! Parser for command lines in the style of getopt_long(3). Options and arguments may be mixed, long names
//! abbreviated.

/// Parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ParsedArguments {
    /// Option letters with their values; empty for an option without a value.
    pub(super) options: Vec<(char, String)>,
    /// Arguments that are not options.
    pub(super) positional: Vec<String>,
}

/// Option: long name, letter, and whether it has a value.
pub(super) type OptionSpec = (&'static str, char, bool);

/// Parses the arguments after the program name. The error is the message of getopt_long.
pub(super) fn parse(
    program_name: &str,
    known: &[OptionSpec],
    words: Vec<String>,
) -> Result<ParsedArguments, String> {
    let (found, error) = parse_up_to_error(program_name, known, words);
    error.map_or(Ok(found), Err)
}

/// Like [`parse`], but also returns the options before an error, for programs that check each option in turn.
pub(super) fn parse_up_to_error(
    program_name: &str,
    known: &[OptionSpec],
    words: Vec<String>,
) -> (ParsedArguments, Option<String>) {
    let mut found = ParsedArguments::default();
    let mut words = words.into_iter();
    while let Some(word) = words.next() {
        match word.strip_prefix('-') {
            Some("-") => found.positional.extend(words.by_ref()),
            None | Some("") => found.positional.push(word),
            Some(rest) => {
                let read = match rest.strip_prefix('-') {
                    Some(long) => read_long(known, long, &mut words, &mut found),
                    None => read_short(known, rest, &mut words, &mut found),
                };
                if let Err(text) = read {
                    return (found, Some(format!("{program_name}: {text}\n")));
                }
            }
        }
    }
    (found, None)
}

fn read_short(
    known: &[OptionSpec],
    letters: &str,
    words: &mut impl Iterator<Item = String>,
    found: &mut ParsedArguments,
) -> Result<(), String> {
    for (at, letter) in letters.char_indices() {
        let of = known.iter().find(|(_, of, _)| *of == letter);
        let (.., takes_value) = of.ok_or(format!("invalid option -- '{letter}'"))?;
        if !takes_value {
            found.options.push((letter, String::new()));
            continue;
        }
        let rest = letters.get(at + letter.len_utf8()..).filter(|rest| !rest.is_empty());
        let value = rest.map(str::to_owned).or_else(|| words.next());
        let value = value.ok_or(format!("option requires an argument -- '{letter}'"))?;
        found.options.push((letter, value));
        break;
    }
    Ok(())
}

fn read_long(
    known: &[OptionSpec],
    word: &str,
    words: &mut impl Iterator<Item = String>,
    found: &mut ParsedArguments,
) -> Result<(), String> {
    let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
    let (name, letter, takes_value) = match candidates(known, name).as_slice() {
        [one] => *one,
        [] => return Err(format!("unrecognized option '--{name}'")),
        several => {
            let names: Vec<String> = several.iter().map(|(name, ..)| format!("'--{name}'")).collect();
            return Err(format!("option '--{name}' is ambiguous; possibilities: {}", names.join(" ")));
        }
    };
    let value = match (takes_value, value) {
        (false, Some(_)) => return Err(format!("option '--{name}' doesn't allow an argument")),
        (false, None) => String::new(),
        (true, Some(value)) => value.to_owned(),
        (true, None) => words.next().ok_or(format!("option '--{name}' requires an argument"))?,
    };
    found.options.push((letter, value));
    Ok(())
}

/// Returns the options that start with `name`; an exact match comes alone.
fn candidates(known: &[OptionSpec], name: &str) -> Vec<OptionSpec> {
    match known.iter().find(|(whole, ..)| *whole == name) {
        Some(found) => vec![*found],
        None => known.iter().copied().filter(|(whole, ..)| whole.starts_with(name)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &[OptionSpec] =
        &[("prompt", 'p', false), ("prompt-for-key", 'P', false), ("username", 'u', true)];

    fn read(line: &str) -> Result<ParsedArguments, String> {
        parse("x", KNOWN, line.split(' ').map(str::to_owned).collect())
    }

    #[test]
    fn options_and_arguments_may_be_mixed() {
        for line in ["-pu ann a b", "a -p b -uann", "--prompt a --user ann b", "-p --username=ann -- a b"] {
            let mut found = read(line).unwrap();
            found.options.sort();
            assert_eq!(found.options, [('p', String::new()), ('u', "ann".to_owned())], "{line}");
            assert_eq!(found.positional, ["a", "b"], "{line}");
        }
    }

    #[test]
    fn errors_equal_those_of_getopt_long() {
        for (line, text) in [
            ("-x", "x: invalid option -- 'x'\n"),
            ("-pu", "x: option requires an argument -- 'u'\n"),
            ("--user", "x: option '--username' requires an argument\n"),
            ("--p", "x: option '--p' is ambiguous; possibilities: '--prompt' '--prompt-for-key'\n"),
            ("--prompt=1", "x: option '--prompt' doesn't allow an argument\n"),
            ("--nosuch", "x: unrecognized option '--nosuch'\n"),
        ] {
            assert_eq!(read(line).unwrap_err(), text);
        }
    }
}
