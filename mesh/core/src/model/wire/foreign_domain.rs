//! Protobuf conversions for foreign trust domains, and the decoding of any trust bundle.

use proto::registry::v1 as pb;

use super::error::{WireError, check_max_len, map_field_error, parse_repeated_field};
use crate::{
    model::{FOREIGN_ROOTS_MAX, ForeignTrustDomain},
    spiffe::{TrustBundle, TrustDomain},
};

impl From<ForeignTrustDomain> for pb::ForeignTrustDomain {
    fn from(domain: ForeignTrustDomain) -> Self {
        Self {
            bundle: Some(domain.bundle.into()),
            may_call: domain.may_call.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<pb::ForeignTrustDomain> for ForeignTrustDomain {
    type Error = WireError;
    fn try_from(domain: pb::ForeignTrustDomain) -> Result<Self, WireError> {
        let bundle = map_field_error("trust_domain.bundle", domain.bundle.ok_or("is missing"))?;
        Ok(Self {
            bundle: decode_bundle(&bundle, FOREIGN_ROOTS_MAX)?,
            may_call: parse_repeated_field("trust_domain.may_call", &domain.may_call)?,
        })
    }
}

pub(super) fn decode_bundle(bundle: &pb::TrustBundle, roots_max: usize) -> Result<TrustBundle, WireError> {
    check_max_len("bundle.anchors", bundle.anchors.len(), roots_max)?;
    let domain: TrustDomain = map_field_error("bundle.trust_domain", bundle.trust_domain.parse())?;
    let region = map_field_error("bundle.region", bundle.region.parse())?;
    let anchors = bundle.anchors.iter().map(|der| der.to_vec()).collect();
    map_field_error(
        "bundle.anchors",
        TrustBundle::new(domain, region, bundle.sequence, anchors),
    )
}
