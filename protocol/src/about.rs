//! Value metadata: write time, content type, user-defined tags and lock.
//!
//! Metadata is part of a version and does not affect merging. Copying a value preserves it. Tags whose names begin with `:` belong to the S3
//! gateway, and describe exactly these bytes.

use crate::limits;
use crate::lock::Lock;

/// The beginning of the tags in which the S3 gateway keeps an object's tags.
pub const OBJECT_TAG_PREFIX: &str = ":tag:";

/// The tag with which the S3 gateway marks an object that everyone may read.
pub const ACL_TAG: &str = ":acl";

/// The tag of a key's newest version while a restore or a mirror copies older ones beneath it. Its value is the write time of the last of
/// them, or empty before the first. A copy of the value must not have it.
pub const INCOMPLETE_TAG: &str = ":incomplete";

crate::wire_struct! {
    /// The metadata of a value.
    #[derive(Default, PartialOrd, Ord)]
    pub struct About {
        /// The write time in milliseconds since 1970, by cluster time; for a large value, the start of its upload. Requests set it only
        /// when copying a value. Absent if an older release wrote the value.
        pub written_ms: Option<u64>,
        /// The content type and tags. Boxed, because few values have them.
        pub description: Option<Box<Description>>,
        /// Its lock, in a bucket with Object Lock. Boxed likewise; use [`About::lock`] and [`About::with_lock`].
        pub lock: Option<Box<Lock>> = None,
    }
}

crate::wire_struct! {
    /// Metadata supplied by the writer, up to [`limits::DESCRIPTION_BYTES`].
    #[derive(Default, PartialOrd, Ord)]
    pub struct Description {
        /// Its media type, such as `image/png`.
        pub content_type: Option<String>,
        /// User-defined tags, sorted by name.
        pub tags: Vec<Tag>,
    }
}

crate::wire_struct! {
    /// A user-defined name and value.
    #[derive(PartialOrd, Ord)]
    pub struct Tag {
        /// Its name, at least one character.
        pub name: String,
        /// Its value, which may be empty.
        pub value: String,
    }
}

impl About {
    /// Metadata for a new value. Tags are handled as in [`Description::of_tags`].
    pub fn described(
        content_type: Option<String>,
        tags: impl IntoIterator<Item = (String, String)>,
    ) -> About {
        let said = Description { content_type, ..Description::of_tags(tags) };
        let description = (said != Description::default()).then(|| said.into());
        About { description, ..About::default() }
    }

    /// The value's lock; the default if it has none.
    pub fn lock(&self) -> Lock {
        self.lock.as_deref().copied().unwrap_or_default()
    }

    /// This metadata with another lock.
    pub fn with_lock(self, lock: Lock) -> About {
        About { lock: (lock != Lock::default()).then(|| Box::new(lock)), ..self }
    }

    /// This metadata without a lock, for a new value that is made from a locked one.
    pub fn without_lock(self) -> About {
        About { lock: None, ..self }
    }

    /// The value of a tag.
    pub fn tag(&self, name: &str) -> Option<&str> {
        self.tags().iter().find(|tag| tag.name == name).map(|tag| tag.value.as_str())
    }

    /// All tags, sorted by name.
    pub fn tags(&self) -> &[Tag] {
        self.description.as_deref().map_or(&[], |it| &it.tags)
    }

    /// A copy without the tags whose names begin with `prefix`, and with `tags`.
    pub fn retagged(&self, prefix: &str, tags: &[Tag]) -> About {
        let content_type = self.description.as_ref().and_then(|it| it.content_type.clone());
        let tags = self.tags().iter().filter(|tag| !tag.name.starts_with(prefix)).chain(tags);
        let tags = tags.map(|tag| (tag.name.clone(), tag.value.clone()));
        let description = About::described(content_type, tags).description;
        About { written_ms: self.written_ms, description, lock: self.lock.clone() }
    }

    /// A copy with the [`INCOMPLETE_TAG`], unless there is no room for it. `copied_ms` is the tag's value.
    pub fn tagged_incomplete(&self, copied_ms: Option<u64>) -> Option<About> {
        let value = copied_ms.map_or(String::new(), |at_ms| at_ms.to_string());
        let tag = Tag { name: INCOMPLETE_TAG.to_owned(), value };
        Some(self.retagged(INCOMPLETE_TAG, &[tag])).filter(About::is_valid)
    }

    /// The size that counts towards [`limits::DESCRIPTION_BYTES`].
    pub fn bytes(&self) -> usize {
        self.description.iter().flat_map(|it| it.texts()).map(String::len).sum()
    }

    /// Whether there is no metadata.
    pub fn is_empty(&self) -> bool {
        *self == About::default()
    }

    /// Checks the size limit and unique tag names, and rejects control characters so that the texts are safe to print or put in a header.
    pub fn is_valid(&self) -> bool {
        self.bytes() <= limits::DESCRIPTION_BYTES
            && self.description.as_deref().is_none_or(Description::is_valid)
    }
}

impl Description {
    /// A description with only tags, given in any order. If a name repeats, the last value wins.
    pub fn of_tags(tags: impl IntoIterator<Item = (String, String)>) -> Description {
        let tags: std::collections::BTreeMap<String, String> = tags.into_iter().collect();
        let tags = tags.into_iter().map(|(name, value)| Tag { name, value }).collect();
        Description { content_type: None, tags }
    }

    fn texts(&self) -> impl Iterator<Item = &String> {
        self.content_type.iter().chain(self.tags.iter().flat_map(|tag| [&tag.name, &tag.value]))
    }

    fn is_valid(&self) -> bool {
        !self.texts().any(|text| text.chars().any(char::is_control))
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
        About { description: Some(description.into()), ..About::default() }.is_valid()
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
