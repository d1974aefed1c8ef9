//! The value of `--backup`: a number, `latest`, or a time.

use std::str::FromStr;

use crate::copy::backup::chain::Manifest;
use crate::copy::backup::repository::Repository;
use crate::terminal::args::end_of_time;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::units;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Choice {
    Latest,
    Number(u64),
    /// The newest backup that began by this time, in milliseconds since 1970.
    By(u64),
}

impl FromStr for Choice {
    type Err = &'static str;

    /// A day or a minute includes its end, so that a time from `kv backup ls` selects its backup.
    fn from_str(text: &str) -> Result<Choice, &'static str> {
        if text == "latest" {
            return Ok(Choice::Latest);
        }
        if let Ok(number) = text.parse() {
            return Ok(Choice::Number(number));
        }
        let wrong = "write a backup's number, latest, or a time in UTC like 2030-01-31 or '2030-01-31 14:00'";
        end_of_time(text).map(Choice::By).ok_or(wrong)
    }
}

impl Choice {
    /// The number of the chosen backup.
    pub(super) async fn resolve(self, repository: &Repository) -> Outcome<u64> {
        let numbers = repository.existing().await?;
        let missing = |which: String| {
            Failure::new(ExitCode::NotFound, format!("{} has no backup {which}", repository.name))
                .advise("kv backup ls lists the backups that are complete and not pruned.")
        };
        match self {
            Choice::Latest => Ok(numbers[numbers.len() - 1]),
            Choice::Number(number) if numbers.contains(&number) => Ok(number),
            Choice::Number(number) => Err(missing(number.to_string())),
            Choice::By(time_ms) => {
                for number in numbers.into_iter().rev() {
                    if Manifest::read(repository, number).await?.began_ms <= time_ms {
                        return Ok(number);
                    }
                }
                Err(missing(format!("that began by {} UTC", units::date(time_ms))))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Choice;

    #[test]
    fn a_day_or_a_minute_includes_its_end() {
        for (text, expected) in [
            ("17", Choice::Number(17)),
            ("latest", Choice::Latest),
            ("1970-01-01", Choice::By(86_399_999)),
            ("1970-01-01 00:01", Choice::By(119_999)),
            ("1970-01-01T00:01:02", Choice::By(62_999)),
            ("1970-01-01T01:01:02+01:00", Choice::By(62_999)),
        ] {
            assert_eq!(text.parse(), Ok(expected));
        }
        for text in
            ["", "-1", "yesterday", "2030-02-30", "31.01.2030", "2030-01-31 14", "2030-01-31+02:00"]
        {
            assert!(text.parse::<Choice>().is_err(), "{text}");
        }
    }
}
