//! Versioning in a catalog run: the periods in which clients may rely on it.

use std::ops::RangeInclusive;

use kvorum_node::catalog::Catalog;
use kvorum_protocol::Versioning;

use super::CatalogRun;
use super::admin::bucket_number;

pub(super) fn keeps_versions(catalog: &Catalog, bucket: u8) -> bool {
    catalog.buckets.iter().any(|(name, settings)| {
        bucket_number(name) == Some(bucket) && settings.versioning() == Versioning::Enabled
    })
}

impl CatalogRun<'_> {
    /// Each period begins when a change with versioning is acknowledged, and ends when any node adopts a later revision without it.
    pub(super) fn versioned_periods(&self, bucket: u8) -> Vec<RangeInclusive<i64>> {
        let mut periods = Vec::new();
        for (acknowledged_ns, change) in self.admin.acknowledged_changes(bucket) {
            let mut catalogs = self.catalogs.range(change.revision..);
            let end = catalogs.find(|(_, catalog)| !keeps_versions(catalog, bucket));
            let end_ns = end.map_or(i64::MAX, |(revision, _)| self.adopted_ns[revision] as i64);
            if *acknowledged_ns < end_ns {
                periods.push(*acknowledged_ns..=end_ns);
            }
        }
        periods
    }
}
