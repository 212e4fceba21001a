//! A certificate authority: a root, or an intermediate CA under one. Each coordinator has its own,
//! so that no private key is ever copied.

use std::time::{Duration, SystemTime};

use muster_cluster::access::{Actor, Digest, Role};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose, SanType, date_time_ymd,
};

use crate::chain::{Chain, MAX_CHAIN_LEN, URI_PREFIX};
use crate::error::Error;
use crate::key::{Key, PublicKey, digest, random};

/// The time by which a certificate is backdated, for machines whose clocks are slow.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60 * 60);

/// A CA's key and certificates.
#[derive(Clone, Debug)]
pub(crate) struct Authority {
    /// The position of the root in the order of rotation.
    pub(crate) number: u64,
    pub(crate) key: Key,
    pub(crate) chain: Chain,
}

impl Authority {
    pub(crate) fn new_root(number: u64) -> Result<Self, Error> {
        let key = Key::generate()?;
        let root = ca_params(key.public())?.self_signed(&*key.0)?;
        let chain = Chain::new([root.der().to_vec()])?;
        Ok(Self { number, key, chain })
    }

    pub(crate) fn root(&self) -> Digest {
        self.chain.root()
    }

    /// Issues a certificate for `actor`. Only a coordinator's certificate is valid for a server.
    /// `hosts` are the names that browsers and other standard clients check.
    pub(crate) fn issue(
        &self,
        public_key: &[u8],
        actor: &Actor,
        hosts: &[String],
        expiry: (SystemTime, Duration),
    ) -> Result<Chain, Error> {
        let (now, lifetime) = expiry;
        let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH);
        let now = date_time_ymd(1970, 1, 1) + since_epoch.unwrap_or_default();
        let mut params = params(&actor.to_string(), hosts)?;
        // Certificates have whole seconds, so round the end up.
        params.not_after = now + lifetime + Duration::from_secs(1);
        params.not_before = now - CLOCK_TOLERANCE;
        let uri = format!("{URI_PREFIX}{}/{}", actor.role, actor.name);
        params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if actor.role == Role::Coordinator {
            params.insert_extended_key_usage(ExtendedKeyUsagePurpose::ServerAuth);
        }
        self.sign(&params, public_key)
    }

    /// Issues an intermediate CA certificate for another coordinator.
    pub(crate) fn delegate(&self, public_key: &[u8]) -> Result<Chain, Error> {
        // The new CA must leave room for the certificates that it issues.
        if self.chain.certificates().len() + 2 > MAX_CHAIN_LEN {
            return Err(Error::Invalid(
                "the chain of CAs is too long; run `muster coordinator rotate-ca` first".to_owned(),
            ));
        }
        self.sign(&ca_params(public_key)?, public_key)
    }

    fn sign(&self, params: &CertificateParams, public_key: &[u8]) -> Result<Chain, Error> {
        let issuer = Issuer::new(ca_params(self.key.public())?, &*self.key.0);
        let certificate = params.signed_by(&PublicKey::new(public_key)?, &issuer)?;
        let certificate = certificate.der().to_vec();
        Chain::new([certificate].into_iter().chain(self.chain.to_bytes()))
    }
}

fn params(name: &str, hosts: &[String]) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    // The default is derived from the key, and browsers reject a repeated serial number.
    params.serial_number = Some(random::<16>()?.to_vec().into());
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Returns the parameters of a CA. Its name depends only on its key, so an issuer is rebuilt
/// without parsing its certificate. A CA does not expire: it is replaced by rotation.
fn ca_params(public_key: &[u8]) -> Result<CertificateParams, Error> {
    let name = format!("Muster CA {}", hex::encode(&digest(public_key)[..8]));
    let mut params = params(&name, &[])?;
    params.not_before = date_time_ymd(1970, 1, 2);
    params.not_after = date_time_ymd(9999, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}
