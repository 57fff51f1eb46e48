//! The flags that set a quota.

use clap::Args;
use nodectl_model::syntax::quantity::{parse_bytes, parse_cpu_milli};
use nodectl_proto::v1;

#[derive(Args, Debug)]
pub struct LimitArguments {
    /// Limit on reserved cores, such as 4 or 500m, or none
    #[arg(long, value_name = "CORES", value_parser = |text: &str| limit(text, parse_cpu_milli))]
    cpu: Option<Limit>,
    /// Limit on reserved memory, such as 8GB, or none
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, parse_bytes))]
    memory: Option<Limit>,
    /// Limit on the number of instances, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| limit(text, parse_count))]
    instances: Option<Limit>,
    /// Limit on the number of builds that run at the same time, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| limit(text, parse_count))]
    builds: Option<Limit>,
    /// Limit on the size of all images together, such as 20GB, or none
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, parse_size))]
    images: Option<Limit>,
    /// Limit on the number of volumes, or none
    #[arg(long, value_name = "N", value_parser = |text: &str| limit(text, parse_count))]
    volumes: Option<Limit>,
    /// Limit on the size of all volumes together, such as 100GB, or none
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, parse_size))]
    volume_size: Option<Limit>,
}

/// `None` is no limit.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

impl LimitArguments {
    pub(super) fn is_empty(&self) -> bool {
        let limits =
            [self.cpu, self.memory, self.instances, self.builds, self.images, self.volumes, self.volume_size];
        limits.iter().all(Option::is_none)
    }

    /// `quota` with the limits that the flags change.
    pub(super) fn applied_to(&self, quota: v1::Quota) -> v1::Quota {
        let changed = |flag: Option<Limit>, old: Option<u64>| flag.map_or(old, |limit| limit.0);
        v1::Quota {
            cpu_milli: changed(self.cpu, quota.cpu_milli),
            memory_bytes: changed(self.memory, quota.memory_bytes),
            instances: changed(self.instances, quota.instances),
            builds: changed(self.builds, quota.builds),
            image_bytes: changed(self.images, quota.image_bytes),
            volumes: changed(self.volumes, quota.volumes),
            volume_bytes: changed(self.volume_size, quota.volume_bytes),
        }
    }
}

fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    if text == "none" { Ok(Limit(None)) } else { parse(text).map(|amount| Limit(Some(amount))) }
}

fn parse_count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "must be a whole number or none".to_owned())
}

/// Zero needs no unit.
fn parse_size(text: &str) -> Result<u64, String> {
    if text == "0" { Ok(0) } else { parse_bytes(text) }
}
