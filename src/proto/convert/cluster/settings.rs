//! Cluster settings in commands and snapshots.

use crate::convert::{Error, Within, ms, timestamp};
use crate::v1;
use crate::v1::setting_change::Op;
use nodectl_model::ClusterState;
use nodectl_model::app::secret::Sealed;
use nodectl_model::cluster::settings::{Setting, SettingChange, SettingOp};
use std::sync::Arc;

impl From<&SettingChange> for v1::SettingChange {
    fn from(change: &SettingChange) -> Self {
        let op = match &change.op {
            SettingOp::Set { value, secret } => {
                Op::Set(v1::SettingValue { value: value.clone(), secret: secret.as_ref().map(Into::into) })
            }
            SettingOp::Remove => Op::Remove(true),
            SettingOp::Reseal(secret) => Op::Reseal(secret.into()),
        };
        Self { key: change.key.clone(), if_version: change.if_version, op: Some(op) }
    }
}

impl TryFrom<v1::SettingChange> for SettingChange {
    type Error = Error;
    fn try_from(change: v1::SettingChange) -> Result<Self, Error> {
        let op = match change.op.ok_or_else(|| Error::unknown("op", "is an unknown operation"))? {
            Op::Set(set) => SettingOp::Set { value: set.value, secret: secret(set.secret).within("set")? },
            Op::Remove(_) => SettingOp::Remove,
            Op::Reseal(sealed) => SettingOp::Reseal(Sealed::try_from(sealed).within("reseal")?),
        };
        Ok(Self { key: change.key, if_version: change.if_version, op })
    }
}

pub fn to_record(key: &str, setting: &Setting) -> v1::SettingRecord {
    v1::SettingRecord {
        key: key.to_owned(),
        value: setting.value.clone(),
        secret: setting.secret.as_ref().map(Into::into),
        version: setting.version,
        updated_at_ms: ms(setting.updated_at),
    }
}

pub fn restore(state: &mut ClusterState, record: v1::SettingRecord) -> Result<(), Error> {
    let setting = Setting {
        value: record.value,
        secret: secret(record.secret)?,
        version: record.version,
        updated_at: timestamp(record.updated_at_ms),
    };
    state.settings.insert(record.key, Arc::new(setting));
    Ok(())
}

fn secret(sealed: Option<v1::Sealed>) -> Result<Option<Sealed>, Error> {
    sealed.map(Sealed::try_from).transpose().within("secret")
}
