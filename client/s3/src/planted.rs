//! Planted bugs of the gateway, which `tests/backup/randomised` and `tests/backup/test_audit.py` must find.
//!
//! With the `planted` feature, the environment variable `KVORUM_PLANTED` arms one by its name. Without it, the compiler removes their code.

#[derive(Clone, Copy, Debug)]
pub(crate) enum Planted {
    /// Bug 375: `s3s` parses lifecycle rules as they were sent.
    LifecycleNotRewritten,
    /// Bug 376: `s3s` parses the keys of `DeleteObjects` as they were sent.
    DeleteNotRewritten,
    /// Bug 377: a number ends at its first character that is no digit.
    NumberCutShort,
    /// Bug 378: a plus in a copy's source stays a plus.
    PlusKept,
    /// Bug 538: the audit log has the query of a refused request, with its signature.
    AuditHasQuery,
    /// Bug 539: the audit log names a change only when it has ended.
    AuditOnlyAfterwards,
    /// Bug 540: the audit log lacks the objects of `DeleteObjects`.
    AuditLacksObjects,
}

impl Planted {
    fn name(self) -> &'static str {
        match self {
            Planted::LifecycleNotRewritten => "375-lifecycle-not-rewritten",
            Planted::DeleteNotRewritten => "376-delete-not-rewritten",
            Planted::NumberCutShort => "377-number-cut-short",
            Planted::PlusKept => "378-plus-kept",
            Planted::AuditHasQuery => "538-audit-has-query",
            Planted::AuditOnlyAfterwards => "539-audit-only-afterwards",
            Planted::AuditLacksObjects => "540-audit-lacks-objects",
        }
    }

    pub(crate) fn is_armed(self) -> bool {
        cfg!(feature = "planted")
            && std::env::var("KVORUM_PLANTED").is_ok_and(|it| it == self.name())
    }
}
