//! Refuses `--prefix --config FILE`, which a shell makes of `--prefix $EMPTY --config FILE`.
//!
//! Prefixes and values may begin with a hyphen, so clap takes the next option for the value. That option's own value then becomes a
//! positional argument: `kv export` would replace the config file.

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command};

/// The options whose values may begin with a hyphen, and decide what is written.
const GUARDED: [&str; 2] = ["prefix", "value"];

/// Checks the `words` of a command line that `command` has parsed into `matches`.
pub(super) fn check(
    command: &Command,
    matches: &ArgMatches,
    words: &[String],
) -> Result<(), clap::Error> {
    if let Some((name, matches)) = matches.subcommand() {
        let subcommand = command.find_subcommand(name).expect("it was parsed");
        return check(subcommand, matches, words);
    }
    let is_option = |word: &str| command.get_arguments().any(|option| is_named(option, word));
    let is_guarded = |word: &str| {
        word.strip_prefix("--").is_some_and(|name| GUARDED.contains(&name)) && is_option(word)
    };
    for [word, next] in words.array_windows().take_while(|[word, _]| word != "--") {
        let next_name = next.split_once('=').map_or(next.as_str(), |(name, _)| name);
        if is_guarded(word) && (is_option(next_name) || next == "--") {
            let message = format!(
                "{word} needs a value, but {next_name} follows. Quote a variable that may be empty. \
                 If that is the value, write {word}={next_name}.\n"
            );
            return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
        }
    }
    Ok(())
}

fn is_named(option: &Arg, word: &str) -> bool {
    let is_long = option.get_long().is_some_and(|name| word == format!("--{name}"));
    let is_short = option.get_short().is_some_and(|letter| word == format!("-{letter}"));
    is_long || is_short
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::command::Arguments;

    fn is_accepted(line: &str) -> bool {
        let words = Vec::from_iter(line.split(' ').map(str::to_owned));
        let mut command = Arguments::command();
        let matches = command.try_get_matches_from_mut(&words).expect(line);
        super::check(&command, &matches, &words).is_ok()
    }

    #[test]
    fn an_option_is_not_taken_for_a_missing_value() {
        for refused in [
            "kv export --prefix --config east.toml",
            "kv export --prefix --token-file=app.token",
            "kv export --prefix -b shop",
            "kv backup create repo --prefix --full",
            "kv backup create --prefix -- repo",
            "kv restore repo --prefix --json",
            "kv conflicts resolve cart --value --json",
        ] {
            assert!(!is_accepted(refused), "{refused}");
        }
        for accepted in [
            "kv export --prefix -tmp/ --config east.toml",
            "kv export --prefix --tmp/",
            "kv export --prefix=--config",
            "kv ls --after --json",
            "kv lock job -- make --prefix --json",
        ] {
            assert!(is_accepted(accepted), "{accepted}");
        }
    }
}
