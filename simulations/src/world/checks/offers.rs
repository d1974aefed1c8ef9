//! Checks a new owner's answers during a handover: it must not vouch for a copy that is corrupt (P13).
//!
//! The former owner removes its own copy after that answer, and it may have had the last intact one.

use std::collections::BTreeMap;

use kvorum_node::peer_message::{OfferedPage, PeerFrame, PeerMessage};
use kvorum_store::Location;

use crate::reached::Rare;
use crate::violation::Property;
use crate::world::World;

/// The offers of former owners, and the corrupt copies that their answers must not count.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    /// The keys of each offer in order, by owner, former owner, token and number. `None` stands for a key outside the plan.
    keys: BTreeMap<(u16, u16, u64, u32), Vec<Option<u16>>>,
    /// By node and key: where the record was corrupted, and the node's epoch at that time.
    corrupted: BTreeMap<(u16, u16), (Location, u64)>,
}

impl World {
    /// Records that a record was corrupted on a node's disk.
    pub(crate) fn note_corrupted(&mut self, number: u16, key: u16, place: Location) {
        let epoch = self.epoch_of(number).number;
        self.offers.corrupted.insert((number, key), (place, epoch));
    }

    /// Records the loss of a node's disk. A new record may later get the place of a corrupted one.
    pub(crate) fn forget_corrupted(&mut self, number: u16) {
        self.offers.corrupted.retain(|(node, _), _| *node != number);
    }

    /// Records an outgoing offer, or checks an outgoing answer to one.
    pub(crate) fn check_offer_message(&mut self, from: u16, to: u16, frame: &PeerFrame) {
        match &frame.message {
            PeerMessage::Offer { number, page } => {
                let keys = self.offered_keys(page);
                self.offers.keys.insert((to, from, frame.token, *number), keys);
            }
            PeerMessage::Lacking { number, places: Some(lacking), .. } => {
                let offered = self.offers.keys[&(from, to, frame.token, *number)].clone();
                for (key, place) in offered.into_iter().zip(0..) {
                    let Some(key) = key.filter(|key| self.must_detect(from, *key, frame.epoch))
                    else {
                        continue;
                    };
                    self.reached.mark(Rare::CorruptCopyOffered);
                    let checked = Property::P13.check(lacking.contains(&place), || {
                        format!(
                            "a new owner lets node {to} remove its copy, but its own is corrupt"
                        )
                    });
                    self.report(checked, Some(from), Some(key));
                }
            }
            _ => {}
        }
    }

    fn offered_keys(&self, page: &OfferedPage) -> Vec<Option<u16>> {
        let hash = |key: u16| self.record_of(self.keys[usize::from(key)].clone()).key_hash().0;
        let keys = BTreeMap::from_iter((0..self.plan.topology.keys).map(|key| (hash(key), key)));
        page.records.iter().map(|(hash, _)| keys.get(hash).copied()).collect()
    }

    /// Whether a node is a new owner in this epoch, and its record has been corrupt since an earlier one.
    fn must_detect(&self, number: u16, key: u16, epoch: u64) -> bool {
        let Some((place, corrupted_in)) = self.offers.corrupted.get(&(number, key)) else {
            return false;
        };
        let former = self.epochs.chosen[&epoch].former();
        let is_new = former.is_some_and(|it| !self.preference_list(it, key).0.contains(&number));
        is_new && *corrupted_in < epoch && self.is_newest_place(number, key, *place)
    }
}
