//! A company's CA, and a region's catalog to move under it.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{KeyRequest, LocalIdentity, SpiffeId, Svid, encode_pem},
    runtime::clock,
};
use rcgen::{BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, IsCa, Issuer, KeyPair};

use super::renewable_authority;
use crate::{
    config::{Config, tests::SMALLEST},
    identity::authority::{AuthorityError, IssuingCa, SignedChain},
    store::catalog::{CatalogCommand, CommandReply, RotateStep, testing::TestCatalog},
};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

/// The bounds are in days from now.
pub(crate) fn set_validity(params: &mut CertificateParams, from: i64, until: i64) {
    let seconds = |days: i64| Duration::from_secs((clock::wall().0 / 1000 + days * 86_400).unsigned_abs());
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    (params.not_before, params.not_after) = (epoch + seconds(from), epoch + seconds(until));
}

pub(crate) struct CompanyCa {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) der: Vec<u8>,
}

impl CompanyCa {
    pub(crate) fn root(change: impl FnOnce(&mut CertificateParams)) -> Self {
        Self::new("root", None, change)
    }

    pub(crate) fn new(name: &str, parent: Option<&Self>, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self {
            der: certificate.unwrap().der().to_vec(),
            issuer: Issuer::new(params, key),
        }
    }

    /// Another certificate for this CA, which is named `name`.
    pub(crate) fn cross_sign(&self, name: &str, parent: &Self) -> String {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.signed_by(self.issuer.key(), &parent.issuer).unwrap().pem()
    }

    pub(crate) fn pem(&self) -> String {
        encode_pem("CERTIFICATE", &self.der)
    }

    pub(crate) fn sign(&self, request: &str, change: impl FnOnce(&mut CertificateParams)) -> SignedChain {
        let mut request = CertificateSigningRequestParams::from_pem(request).unwrap();
        request.params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        // Most CAs drop the request's names.
        request.params.subject_alt_names.clear();
        set_validity(&mut request.params, 0, 90);
        change(&mut request.params);
        SignedChain {
            chain: request.signed_by(&self.issuer).unwrap().pem(),
            roots: self.pem(),
        }
    }
}

pub(crate) struct ExternalCaRegion {
    pub(crate) config: Config,
    pub(crate) catalog: TestCatalog,
}

impl ExternalCaRegion {
    pub(crate) fn new(name: &str) -> Self {
        let names = format!("'{name}'\ntrust_domain = '{name}.test'");
        let config = Config::parse(&SMALLEST.replace("'eu'", &names)).unwrap();
        let (authority, root) = IssuingCa::create(&config.region, &config.trust_domain, clock::wall()).unwrap();
        let mut catalog = TestCatalog::new(name);
        catalog.at = clock::wall().0;
        catalog.apply_command(CatalogCommand::PutBundle(root.bundle(2).unwrap()));
        catalog.apply_command(CatalogCommand::PutAuthority(authority.to_record()));
        Self { config, catalog }
    }

    pub(crate) fn moved_to(name: &str, ca: &CompanyCa) -> Self {
        let mut region = Self::new(name);
        let signed = ca.sign(&region.request(), |_| ());
        region.import(&signed).unwrap();
        region.apply([RotateStep::Publish, RotateStep::Sign, RotateStep::Withdraw]);
        region
    }

    pub(crate) fn apply(&mut self, steps: impl IntoIterator<Item = RotateStep>) {
        for step in steps {
            assert_eq!(
                self.catalog.apply_command(CatalogCommand::Rotate(Box::new(step))),
                CommandReply::Done
            );
        }
    }

    pub(crate) fn request(&mut self) -> String {
        let context = self.config.external_ca(clock::wall());
        let request = context
            .create_request(renewable_authority(&self.catalog.state))
            .unwrap();
        let pem = request.pem.clone();
        self.apply([RotateStep::Request { request, replace: true }]);
        pem
    }

    pub(crate) fn import(&mut self, signed: &SignedChain) -> Result<(), String> {
        let next = self
            .config
            .external_ca(clock::wall())
            .check_import(&self.catalog.state, signed);
        self.apply([RotateStep::Import(next.map_err(|error| error.to_string())?)]);
        Ok(())
    }

    /// Signs for any trust domain.
    pub(crate) fn issue(&self, id: &str, after: Duration) -> Result<Svid, AuthorityError> {
        let (id, key, state) = (
            SpiffeId::parse(id).unwrap(),
            KeyRequest::generate().unwrap(),
            &self.catalog.state,
        );
        let ca = IssuingCa::from_record(state.authority().unwrap(), &id.trust_domain())?;
        let chain =
            ca.anchored_in(state.own_bundle().unwrap())
                .issue(key.der(), &id, DAY, clock::wall().plus(after))?;
        Ok(key.complete(chain).unwrap())
    }

    pub(crate) fn trusts(&self, svid: Svid) -> bool {
        LocalIdentity::new(svid, [Arc::clone(self.catalog.state.own_bundle().unwrap())]).is_ok()
    }
}
