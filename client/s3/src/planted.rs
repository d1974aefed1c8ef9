//! Planted bugs of the gateway, which the tests in `tests/backup` must find.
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
    /// Bug 560: a grant overrules a policy's Deny.
    GrantBeatsDeny,
    /// Bug 561: `DeleteObjects` checks the policy only for the bucket.
    BatchCheckedOnce,
    /// Bug 562: a copy does not check the policy of its source.
    SourceUnchecked,
    /// Bug 563: a policy's unknown and repeated fields are ignored.
    PolicyIgnoresFields,
    /// Bug 564: every client's forwarding headers are believed.
    AnyProxyTrusted,
    /// Bug 565: a Deny on the address does not apply if a proxy hides that.
    UnknownSourcePasses,
    /// Bug 566: a policy that cannot be read counts as empty.
    UnreadablePolicyIgnored,
    /// Bug 567: `AES256` is accepted although the cluster does not require encrypted disks.
    EncryptionClaimed,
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
            Planted::GrantBeatsDeny => "560-grant-beats-deny",
            Planted::BatchCheckedOnce => "561-batch-checked-once",
            Planted::SourceUnchecked => "562-source-unchecked",
            Planted::PolicyIgnoresFields => "563-policy-ignores-fields",
            Planted::AnyProxyTrusted => "564-any-proxy-trusted",
            Planted::UnknownSourcePasses => "565-unknown-source-passes",
            Planted::UnreadablePolicyIgnored => "566-unreadable-policy-ignored",
            Planted::EncryptionClaimed => "567-encryption-claimed",
        }
    }

    pub(crate) fn is_armed(self) -> bool {
        cfg!(feature = "planted")
            && std::env::var("KVORUM_PLANTED").is_ok_and(|it| it == self.name())
    }
}
