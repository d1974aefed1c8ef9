//! Puts the elements of an answer into Amazon's order. `s3s` writes most of them alphabetically, but some clients read them in sequence.

/// The children that come first in an element, by its name. The others follow in their given order.
fn first_children(parent: &str) -> &'static [&'static str] {
    match parent {
        "AccessControlPolicy" | "ListAllMyBucketsResult" => &["Owner"],
        "Owner" | "Initiator" | "Grantee" => &["ID"],
        "Bucket" => &["Name", "CreationDate"],
        "ListBucketResult" => &[
            "Name",
            "Prefix",
            "Marker",
            "NextMarker",
            "StartAfter",
            "ContinuationToken",
            "NextContinuationToken",
            "KeyCount",
            "MaxKeys",
            "Delimiter",
            "EncodingType",
            "IsTruncated",
            "Contents",
        ],
        "ListVersionsResult" => &[
            "Name",
            "Prefix",
            "KeyMarker",
            "VersionIdMarker",
            "NextKeyMarker",
            "NextVersionIdMarker",
            "MaxKeys",
            "Delimiter",
            "EncodingType",
            "IsTruncated",
        ],
        "Contents" => &["Key", "LastModified", "ETag", "Size"],
        "Error" => &["Key", "VersionId"],
        "Rule" => &["ID", "Prefix", "Filter", "Status", "Expiration"],
        _ => &[],
    }
}

/// Reorders a document that `s3s` has written, in which `<` and `>` occur only in tags. `None` if it is not of that kind.
pub(super) fn in_amazons_order(xml: &str) -> Option<String> {
    let (declaration, root) = match xml.split_once("?>") {
        Some((declaration, _)) => xml.split_at(declaration.len() + "?>".len()),
        None => ("", xml),
    };
    let mut ordered = String::with_capacity(xml.len());
    ordered.push_str(declaration);
    write_element(root, &mut ordered)?;
    Some(ordered)
}

fn write_element(element: &str, ordered: &mut String) -> Option<()> {
    let content_start = element.find('>')? + 1;
    let content_end = element.rfind('<')?;
    let content = element.get(content_start..content_end).unwrap_or_default();
    if !content.starts_with('<') {
        ordered.push_str(element);
        return Some(());
    }
    let first = first_children(name_of(element));
    let mut children = split_elements(content)?;
    children.sort_by_key(|child| {
        first.iter().position(|name| *name == name_of(child)).unwrap_or(first.len())
    });
    ordered.push_str(&element[..content_start]);
    for child in children {
        write_element(child, ordered)?;
    }
    ordered.push_str(&element[content_end..]);
    Some(())
}

fn name_of(element: &str) -> &str {
    element[1..].split([' ', '/', '>']).next().unwrap_or_default()
}

fn split_elements(content: &str) -> Option<Vec<&str>> {
    let mut elements = Vec::new();
    let mut start = 0;
    let mut depth = 0_usize;
    for (tag_start, _) in content.match_indices('<') {
        let tag_end = tag_start + content[tag_start..].find('>')? + 1;
        let tag = &content[tag_start..tag_end];
        if tag.starts_with("</") {
            depth = depth.checked_sub(1)?;
        } else if !tag.ends_with("/>") {
            depth += 1;
        }
        if depth == 0 {
            elements.push(&content[start..tag_end]);
            start = tag_end;
        }
    }
    (start == content.len()).then_some(elements)
}

#[cfg(test)]
mod tests {
    use super::in_amazons_order;

    #[test]
    fn a_failed_delete_begins_with_its_key() {
        let given = "<DeleteResult><Error><Code>c</Code><Key>k</Key></Error></DeleteResult>";
        let expected = "<DeleteResult><Error><Key>k</Key><Code>c</Code></Error></DeleteResult>";
        assert_eq!(in_amazons_order(given).as_deref(), Some(expected));
    }

    #[test]
    fn only_the_direct_children_of_an_element_are_ordered_by_its_name() {
        let filter = "<Filter><And><Prefix>&lt;é</Prefix><Tag/></And></Filter>";
        let document = |rule: &str| format!(r#"<?xml?><A xmlns="a/"><Rule>{rule}</Rule></A>"#);
        let given = document(&format!("<Expiration></Expiration>{filter}<ID>r</ID><Other/>"));
        let expected = document(&format!("<ID>r</ID>{filter}<Expiration></Expiration><Other/>"));
        assert_eq!(in_amazons_order(&given), Some(expected));
    }
}
