//! What the program must bring along when it is installed outside the repository.

use std::fs;
use std::process::Command;

use serde_json::Value;

fn raftkv() -> Command {
    Command::new(env!("CARGO_BIN_EXE_raftkv"))
}

#[test]
fn the_allocator_has_its_settings() {
    let report_on_exit = "stats_print:true,stats_print_opts:J";
    let output = raftkv().arg("--version").env("_RJEM_MALLOC_CONF", report_on_exit).output();
    let report: Value = serde_json::from_slice(&output.unwrap().stderr).unwrap();

    let settings = &report["jemalloc"]["opt"];
    assert_eq!(settings["narenas"], 1);
    assert_eq!(settings["dirty_decay_ms"], 100);
    let has_huge_pages = fs::exists("/sys/kernel/mm/transparent_hugepage/enabled").unwrap();
    assert_eq!(settings["thp"], if has_huge_pages { "never" } else { "not supported" });
}

#[test]
fn manual_pages_and_completions_know_the_options() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("new");
    assert!(raftkv().arg("generate").arg(&dir).status().unwrap().success());

    for (file, word) in [
        ("raftkv.1", r"raftkv\-server(1)"),
        ("raftkv-server.1", "RAFTKV_LISTEN_PEERS"),
        ("raftkv.bash", "--listen-peers"),
        ("raftkv.fish", "-l listen-peers"),
        ("_raftkv", "--listen-peers"),
    ] {
        assert!(fs::read_to_string(dir.join(file)).unwrap().contains(word), "{file}: {word}");
    }
}

#[test]
fn generate_names_a_directory_that_it_cannot_create() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = raftkv().arg("generate").arg(file.path()).output().unwrap();

    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains(file.path().to_str().unwrap()));
}

#[test]
fn variables_reach_the_program_and_an_unknown_one_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = raftkv();
    server.arg("server").env("RAFTKV_DATA", dir.path()).env("RAFTKV_JOIN", "");
    let output = server.env("RAFTKV_PEER", "1=a:1").output().unwrap();

    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(text.contains("Did you mean RAFTKV_PEERS?") && text.contains("no data in"), "{text}");
}

#[test]
fn the_package_only_sets_variables_that_exist() {
    let help = raftkv().args(["server", "--help"]).output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();

    for text in [
        include_str!("../package/raftkv.service"),
        include_str!("../package/raftkv.default"),
        include_str!("../package/Dockerfile"),
    ] {
        assert!(text.contains("RAFTKV_"));
        for rest in text.split("RAFTKV_").skip(1) {
            let (name, _) = rest.split_once('=').unwrap();
            assert!(help.contains(&format!("RAFTKV_{name}=")), "{name}");
        }
    }
}

#[test]
fn the_unit_needs_no_recent_systemd_and_keeps_trying() {
    let unit = include_str!("../package/raftkv.service");
    assert!(!unit.contains("%d"), "systemd before 251 drops such a setting");
    assert!(!unit.contains("/kill"), "that program is in procps");
    assert!(!unit.contains("RAFTKV_METRICS"), "it would replace the port that a store remembers");

    let (general, service) = unit.split_once("[Service]").unwrap();
    assert!(general.contains("\nStartLimitIntervalSec=0\n") && service.contains("\nRestartSec="));
    assert!(service.contains("\nEnvironment=RAFTKV_PASSWORD_FILE=/run/credentials/%n/password\n"));
}
