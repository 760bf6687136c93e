//! Which options have an effect on which measurement. All measurements accept all of them.

use crate::measure::choices::OtherRaft;
use crate::measure::options::FigureOptions;
use crate::measure::rig::disks::Disks;

/// Returns the names of the options that a subcommand of `figures` uses, given its other options.
#[must_use]
pub fn used_options(subcommand: &str, options: &FigureOptions) -> Vec<&'static str> {
    let always = match subcommand {
        "core" => "rounds secs filter payload batch no-n5 against",
        "core-fixed" => "payload batch subject entries nodes",
        "memory" => "nodes only",
        "servers" => {
            "rounds secs filter dir payload batch clients keys against peers program redis rate baseline \
             outages"
        }
        "wal" | "floor" => "rounds secs filter dir no-range",
        "e2e" => {
            "rounds secs filter payload clients rate round-trip stores disk against chart baseline"
        }
        "stages" => "secs payload clients rate round-trip stores disk pass chart",
        "regions" => "filter dir quick",
        "scripts" => "rounds secs filter dir clients program",
        "overload" => "secs dir",
        _ => "",
    };

    let has_peer = options.against.is_some() || options.chart.is_some();
    let sometimes = match subcommand {
        "core" => vec![(has_peer, "peers budget unbroken"), (!has_peer, "no-range")],
        "e2e" => vec![
            (has_peer, "peers"),
            (has_peer || options.baseline.is_some(), "budget unbroken"),
            (!has_peer && options.baseline.is_none(), "no-range pass"),
            (options.against == Some(OtherRaft::Openraft), "synced"),
            (options.disk.contains(&Disks::Shared), "dir"),
        ],
        "servers" => vec![
            (options.against.is_some(), "etcd"),
            (!options.rate.is_empty(), "chart"),
            (options.rate.is_empty() && !options.outages, "budget unbroken"),
        ],
        "stages" => vec![(options.disk.contains(&Disks::Shared), "dir")],
        #[cfg(feature = "store")]
        "regions" => crate::workloads::store::regions::options_by_part(options),
        _ => Vec::new(),
    };

    let now = sometimes.into_iter().filter_map(|(applies, names)| applies.then_some(names));
    now.chain([always]).flat_map(str::split_whitespace).collect()
}
