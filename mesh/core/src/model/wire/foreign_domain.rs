//! Protobuf conversions for foreign trust domains.

use proto::registry::v1 as pb;

use super::error::{WireError, map_field_error, parse_repeated_field};
use crate::model::ForeignTrustDomain;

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
        Ok(Self {
            bundle: map_field_error("trust_domain.bundle", domain.bundle.ok_or("is missing"))?.try_into()?,
            may_call: parse_repeated_field("trust_domain.may_call", &domain.may_call)?,
        })
    }
}
