//! The figures by which a proxy compares the tiers of a route that has a problem. Deterministic, no I/O.
//!
//! Each tier is an entry `ID=PLACE,SHARE,LOST,LATE,HOLD` of the health report, under the ID of any of its endpoints.

use crate::model::EndpointId;

/// What one proxy knows about one tier. Rates are in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TierFigures {
    pub is_same_zone: bool,
    /// With trials and probes.
    pub share: u16,
    /// The estimates of lost and of late requests. `None` if the tier has had no requests.
    pub estimates: Option<[u16; 2]>,
    /// Set while the tier is diverted: the seconds for which it is held down even if it recovers.
    pub hold_seconds: Option<u16>,
}

impl TierFigures {
    #[must_use]
    pub fn encode(self, id: &EndpointId) -> String {
        let place = if self.is_same_zone { "zone" } else { "other" };
        let (lost, late) = self.estimates.map(|[lost, late]| (lost, late)).unzip();
        let numbers = [Some(self.share), lost, late, self.hold_seconds];
        let numbers = numbers.map(|number| number.map(|it| it.to_string()).unwrap_or_default());
        format!("{id}={place},{}", numbers.join(","))
    }

    /// Returns `None` for other entries. Ignores fields that a later release appends.
    #[must_use]
    pub fn decode(entry: &str) -> Option<(EndpointId, Self)> {
        let (id, fields) = entry.split_once('=')?;
        let (place, numbers) = fields.split_once(',')?;
        let mut numbers = numbers.split(',');
        let [share, lost, late, hold_seconds] = [(); 4].map(|()| numbers.next()?.parse::<u16>().ok());
        let figures = Self {
            is_same_zone: place == "zone",
            share: share?,
            estimates: lost.zip(late).map(Into::into),
            hold_seconds,
        };
        Some((EndpointId::parse(id).ok()?, figures))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::report::decode_health_report;

    #[test]
    fn entries_keep_their_form_and_are_no_conditions() {
        for entry in ["ep-1=zone,4,998,1,30", "ep-2=other,0,,,"] {
            let (id, figures) = TierFigures::decode(entry).unwrap();
            assert_eq!(figures.encode(&id), entry);
            assert!(decode_health_report([entry.to_owned()]).is_empty());
        }
        for entry in ["ep-1", "ep-1=diverted-slow", "ep-1=zone,-1,,,", "=zone,1,,,"] {
            assert_eq!(TierFigures::decode(entry), None, "{entry}");
        }
    }
}
