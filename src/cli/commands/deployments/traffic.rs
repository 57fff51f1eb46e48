//! `nodectl rollout traffic v12=90 v13=10`: how an app's requests are divided between its releases.

use super::releases::parse_release;
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, Table, Tone};
use crate::target::{choose_app, parse_app};
use crate::views;
use clap::Args;
use nodectl_proto::v1;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Args, Debug)]
pub struct TrafficArguments {
    /// RELEASE=WEIGHT pairs (relative weights); omit to show the current split
    #[arg(value_name = "vN=WEIGHT", value_parser = parse_weight)]
    pub weights: Vec<Weight>,
    /// App name [default: the app in ./nodectl.toml]
    #[arg(short, long, value_parser = parse_app)]
    pub app: Option<String>,
    #[command(flatten)]
    pub output: OutputArguments,
}

/// `v12=90`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Weight {
    release: u64,
    weight: u32,
}

/// Parses `vN=WEIGHT`.
///
/// # Errors
/// The text does not have that form.
pub fn parse_weight(text: &str) -> Result<Weight, String> {
    let Some((release, weight)) = text.split_once('=') else {
        return Err("expected RELEASE=WEIGHT, such as v12=90; use -a APP for the app".to_owned());
    };
    let release = parse_release(release)?;
    let number = weight.strip_suffix('%').unwrap_or(weight);
    let weight = number
        .parse()
        .map_err(|_| format!("invalid weight {weight:?}: use a number, such as v{release}=90"))?;
    Ok(Weight { release, weight })
}

/// The output of `-o json`.
#[derive(Serialize)]
struct Traffic {
    app: String,
    /// Whether the current split matches the requested one.
    settled: bool,
    releases: Vec<Release>,
}

#[derive(Serialize)]
struct Release {
    release: u64,
    /// The current share of requests, in percent.
    share: f64,
    /// The target share, which applies once the release's instances are ready.
    wanted: f64,
    ready: usize,
    instances: usize,
}

pub async fn run(args: TrafficArguments, client: Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    let mut weights = BTreeMap::new();
    for Weight { release, weight } in args.weights {
        if weights.insert(release, weight).is_some() {
            return Err(Failure::usage(format!("v{release} is specified twice")).into());
        }
    }

    let chosen = choose_app(args.app.as_ref())?;
    if let Some(note) = &chosen.note {
        out.note(note);
    }

    let app = chosen.target.app;
    if weights.is_empty() {
        return show(&out, &client, &app).await;
    }

    let message = v1::TrafficRequest { tenant: String::new(), app: app.clone(), weights: weights.clone() };
    let reply = client.apps().await?.set_traffic(request(message)).await.map_err(from_status)?.into_inner();
    if out.is_json() {
        return out.json(&views::Change { target: app, changed: reply.changed, index: reply.index });
    }

    let texts: Vec<_> = weights.iter().map(|(release, weight)| format!("v{release}={weight}")).collect();
    let texts = texts.join(" ");
    if !reply.changed {
        return out.line(format!("traffic for {app} is already split {texts}"));
    }

    out.line(format!("splitting traffic for {app} {texts} once the instances are ready"))?;
    out.next(format!("nodectl rollout traffic -a {app}"));
    Ok(())
}

async fn show(out: &Out, client: &Client, app: &str) -> anyhow::Result<()> {
    let message = v1::StatusRequest { target: app.to_owned(), ..Default::default() };
    let mut stream = client.apps().await?.status(request(message)).await.map_err(from_status)?.into_inner();
    let reply = stream.message().await.map_err(from_status)?;
    let Some(status) = reply.and_then(|reply| reply.apps.into_iter().next()) else {
        return Err(Failure::new("the node returned an empty response").into());
    };

    let traffic = Traffic::of(app, &status);
    if out.is_json() {
        return out.json(&traffic);
    }
    if traffic.releases.is_empty() {
        return out.line(format!("{app} has no serving release yet"));
    }

    let mut table = Table::new(&["RELEASE", "SHARE", "READY", "DESIRED"]);
    for release in &traffic.releases {
        let to_be = if traffic.settled { String::new() } else { percent(release.wanted) };
        table.row(vec![
            Cell::toned(format!("v{}", release.release), Tone::Bold),
            percent(release.share).into(),
            format!("{}/{}", release.ready, release.instances).into(),
            to_be.into(),
        ]);
    }

    out.table(&table)?;
    if !traffic.settled {
        out.next(format!("nodectl why {app}"));
    }

    Ok(())
}

fn percent(share: f64) -> String {
    let text = format!("{share:.2}");
    format!("{}%", text.trim_end_matches('0').trim_end_matches('.'))
}

impl Traffic {
    fn of(name: &str, status: &v1::AppStatus) -> Self {
        let app = status.app.clone().unwrap_or_default();
        let split = app.split.clone().unwrap_or_else(|| {
            let goal = app.target.or(app.serving);
            let wanted: BTreeMap<u64, u32> = goal.into_iter().map(|release| (release, 1)).collect();

            // Without an explicit split, every ready instance gets an equal share.
            let mut live = BTreeMap::new();
            for instance in &status.instances {
                let observed = instance.observed.as_ref();
                if observed.is_some_and(|seen| seen.ready && seen.address.is_some()) {
                    *live.entry(instance.release).or_default() += 1;
                }
            }

            let is_one = live.len() == 1 && live.keys().eq(wanted.keys());
            v1::Split { live: if is_one { wanted.clone() } else { live }, wanted, since_ms: None }
        });

        let part = |weights: &BTreeMap<u64, u32>, release: u64| {
            let sum: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
            f64::from(weights.get(&release).copied().unwrap_or(0)) * 100.0 / sum.max(1) as f64
        };
        let numbers: std::collections::BTreeSet<u64> =
            split.live.keys().chain(split.wanted.keys()).copied().collect();

        let release = |release: u64| {
            let own = || status.instances.iter().filter(move |instance| instance.release == release);
            let is_ready =
                |instance: &&v1::Instance| instance.observed.as_ref().is_some_and(|seen| seen.ready);
            Release {
                release,
                share: part(&split.live, release),
                wanted: part(&split.wanted, release),
                ready: own().filter(is_ready).count(),
                instances: own().count(),
            }
        };

        Traffic {
            app: name.to_owned(),
            settled: split.live == split.wanted,
            releases: numbers.into_iter().map(release).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_argument_parses_as_release_and_weight() {
        assert_eq!(parse_weight("v12=90"), Ok(Weight { release: 12, weight: 90 }));
        assert_eq!(parse_weight("13=10%"), Ok(Weight { release: 13, weight: 10 }));

        for (text, part) in [
            ("shop", "-a APP"),
            ("v12", "v12=90"),
            ("v12=", "invalid weight"),
            ("v12=-1", "invalid weight"),
            ("web=5", "invalid release"),
        ] {
            let error = parse_weight(text).expect_err(text);
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
