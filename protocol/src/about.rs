//! What is known about a value beside its bytes: when it was written, of what type it is, and the tags that its writer gave it.
//!
//! Part of its version, fixed when that is minted, and of no effect on what the key holds. Whoever copies a value to another place hands on what was known
//! about it.

use crate::limits;

crate::wire_struct! {
    /// What is known about a value.
    #[derive(Default, PartialOrd, Ord)]
    pub struct About {
        /// When it was written, in milliseconds since 1970 by the clock that most nodes share; of a large value, when its upload was begun. In a
        /// request: only of a copy. Absent if a release wrote it that did not keep the time.
        pub written_ms: Option<u64>,
        /// What its writer says of it. Boxed, because few values have one.
        pub description: Option<Box<Description>>,
    }
}

crate::wire_struct! {
    /// What a writer says of a value. Up to [`limits::DESCRIPTION_BYTES`].
    #[derive(Default, PartialOrd, Ord)]
    pub struct Description {
        /// Its media type, such as `image/png`.
        pub content_type: Option<String>,
        /// Names with their values, ascending by name.
        pub tags: Vec<Tag>,
    }
}

crate::wire_struct! {
    /// A name with a value, for whoever wrote it.
    #[derive(PartialOrd, Ord)]
    pub struct Tag {
        /// Its name, at least one character.
        pub name: String,
        /// Its value, which may be empty.
        pub value: String,
    }
}

impl About {
    /// What a writer says of a new value. Tags as in [`Description::of_tags`].
    pub fn described(
        content_type: Option<String>,
        tags: impl IntoIterator<Item = (String, String)>,
    ) -> About {
        let said = Description { content_type, ..Description::of_tags(tags) };
        About {
            written_ms: None,
            description: (said != Description::default()).then(|| said.into()),
        }
    }

    /// Whether there is nothing to say.
    pub fn is_empty(&self) -> bool {
        *self == About::default()
    }

    /// Whether a value may be described like that: within the limits, no tag twice, and without control characters, so that it can be printed and put
    /// into a header.
    pub fn is_valid(&self) -> bool {
        self.description.as_deref().is_none_or(Description::is_valid)
    }
}

impl Description {
    /// Nothing but tags, in any order. Of two with one name the later one counts.
    pub fn of_tags(tags: impl IntoIterator<Item = (String, String)>) -> Description {
        let tags: std::collections::BTreeMap<String, String> = tags.into_iter().collect();
        let tags = tags.into_iter().map(|(name, value)| Tag { name, value }).collect();
        Description { content_type: None, tags }
    }

    fn is_valid(&self) -> bool {
        let texts = || {
            let tags = self.tags.iter().flat_map(|tag| [&tag.name, &tag.value]);
            self.content_type.iter().chain(tags)
        };
        texts().map(String::len).sum::<usize>() <= limits::DESCRIPTION_BYTES
            && !texts().any(|text| text.chars().any(char::is_control))
            && self.content_type.as_deref() != Some("")
            && self.tags.iter().all(|tag| !tag.name.is_empty())
            && self.tags.is_sorted_by(|one, next| one.name < next.name)
    }
}

#[cfg(test)]
mod tests {
    use super::{About, Description, Tag};
    use crate::limits;

    fn is_valid(content_type: Option<&str>, tags: &[(&str, &str)]) -> bool {
        let tag =
            |(name, value): &(&str, &str)| Tag { name: (*name).into(), value: (*value).into() };
        let content_type = content_type.map(str::to_owned);
        let description = Description { content_type, tags: tags.iter().map(tag).collect() };
        About { written_ms: None, description: Some(description.into()) }.is_valid()
    }

    #[test]
    fn a_description_can_be_printed_and_names_each_tag_once() {
        assert!(is_valid(Some("image/png"), &[("place", ""), ("year", "2024")]));
        assert!(!is_valid(Some(""), &[]));
        assert!(!is_valid(Some("text/plain\r\nx: y"), &[]));
        assert!(!is_valid(None, &[("", "nameless")]));
        assert!(!is_valid(None, &[("a", "1"), ("a", "2")]));
        assert!(!is_valid(None, &[("b", "1"), ("a", "2")]));
        let long = "x".repeat(limits::DESCRIPTION_BYTES);
        assert!(is_valid(Some(&long), &[]) && !is_valid(Some(&long), &[("a", "")]));
    }

    #[test]
    fn tags_are_given_in_any_order() {
        let tags = [("b", "1"), ("a", "2"), ("b", "3")];
        let tags = tags.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let of_tags = Description::of_tags(tags).tags;
        let tag = |name: &str, value: &str| Tag { name: name.into(), value: value.into() };
        assert_eq!(of_tags, [tag("a", "2"), tag("b", "3")]);
    }
}
