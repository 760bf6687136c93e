//! What a user of `raftcheck` is told about a program, and with which exit code.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// The start of a shell script that greets, and then reads `start`.
const GREETS: &str = r#"read call; echo '{"protocol": 1}'; read call;"#;

/// The same, but it goes on to start, and then reads its first tick.
const STARTS: &str = r#"read call; echo '{"protocol": 1}'; read call; echo {}; read call;"#;

/// With these, no test depends on the speed of the machine.
const PATIENT: [&str; 4] = ["--timeout", "60", "--shrink-secs", "600"];

/// A change of the Python example. Without restarts, a run needs few processes.
const NO_DISK: [&str; 2] =
    ["class Raft(Node[Message]):", "class Raft(Node[Message]):\n    HAS_DISK = False"];

/// Runs `raftcheck`, and checks its exit code and the words in its output. Returns that output,
/// followed by all pages.
#[track_caller]
fn assert_says(arguments: &[&str], code: i32, words: &[&str]) -> String {
    // Each failure leaves a page.
    let pages = TempDir::new().expect("a directory");
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftcheck"));
    command.args(arguments).env("TMPDIR", pages.path()).env_remove("PYTHONDONTWRITEBYTECODE");
    let output = command.output().expect("it runs");

    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(words.iter().all(|word| said.contains(word)), "{words:?} in:\n{said}");
    assert_eq!(output.status.code(), Some(code), "{said}");

    // This fails if a folder is left.
    let left = std::fs::read_dir(pages.path()).expect("it exists");
    left.fold(said, |all, it| {
        all + &std::fs::read_to_string(it.expect("listed").path()).expect("a page")
    })
}

/// Like [`assert_says`], for the Python example with each `old` text replaced by a `new` one.
/// Returns `None` without Python.
#[track_caller]
fn assert_python(
    changes: &[[&str; 2]],
    arguments: &[&str],
    code: i32,
    words: &[&str],
) -> Option<String> {
    // A version manager's wrapper may take longer to start than Python itself.
    let path = ["-c", "import sys; print(end=sys.executable)"];
    let Ok(python) = Command::new("python3").args(path).output() else {
        // The test runner would swallow an `eprintln!`.
        writeln!(std::io::stderr(), "NOT INSTALLED: python3").expect("written");
        return None;
    };
    let python = str::from_utf8(&python.stdout).expect("a plain path");

    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let mut text = std::fs::read_to_string(examples.join("figure_2.py")).expect("the example");
    for [old, new] in changes {
        assert!(text.contains(old), "{old}");
        text = text.replace(old, new);
    }

    let dir = TempDir::new().expect("a directory");
    let script = dir.path().join("raft.py");
    std::fs::write(&script, text).expect("written");
    std::fs::copy(examples.join("raftcheck.py"), dir.path().join("raftcheck.py")).expect("copied");
    let command = ["--", python, "-S", script.to_str().expect("a plain path")];
    Some(assert_says(&[arguments, &PATIENT, &command].concat(), code, words))
}

#[test]
fn each_breach_of_the_protocol_has_its_cause() {
    for (script, words) in [
        (
            "echo 'my log line'; cat",
            ["other than a reply during `start`: my log line", "standard error"],
        ),
        (r#"echo '{"effects": ['; cat"#, ["broken JSON", r#"The line is: {"effects": ["#]),
        (r#"echo "{'term': 1}"; cat"#, ["broken JSON", "standard error"]),
        (r#"echo '{"error": {}}'; cat"#, ["`error`", "must be strings"]),
        (r#"echo '{"status": {"role": "follower", "commit": 1}}'; cat"#, ["n1", "lacks its `log`"]),
        (r#"echo '{"effects": [{}]}'; cat"#, ["n1", "a wrong field"]),
        ("exec >&-; cat >&2", ["closes its standard output", "`start`"]),
        (r#"echo '{"efects": []}'; cat"#, ["unknown field `efects`", "`effects`"]),
        (r#"echo '{"effects": [{"write": {"file": "a", "data": "?"}}]}'; cat"#, ["n1", "Base64"]),
        (r"printf '{}\n{}\n'; cat", ["n1", "a second line"]),
        (r"yes | tr -d '\n'", ["n1", "more than 16 MiB"]),
        (
            "echo 'out of luck' >&2; exit 3",
            ["ends with exit status: 3 during `start`", "out of luck"],
        ),
    ] {
        let script = format!("{GREETS} {script}");
        assert_says(&["--timeout", "60", "--", "sh", "-c", &script], 2, &words);
    }
}

#[test]
fn a_wrong_command_or_greeting_runs_no_test() {
    assert_says(&["--", "./no-such-program"], 2, &["can't be run"]);
    assert_says(&["--", "cat"], 2, &["`hello`", "unknown field `call`"]);
    assert_says(
        &["--", "sh", "-c", r#"echo '{"protocol": 2}'; cat >&2"#],
        2,
        &[r#""protocol": 1"#],
    );
    assert_says(&["--timeout", "1", "--", "sleep", "60"], 2, &["`hello`", "flush"]);
    assert_says(&["figure_9", "--", "cat"], 2, &["no test has \"figure_9\""]);
    assert_says(&["2c", "--", "sh", "-c", GREETS], 2, &["need snapshots", "add -snapshots"]);
}

#[test]
fn a_hang_ends_the_run_and_no_process_outlives_it() {
    let dir = TempDir::new().unwrap();
    let fifo = dir.path().join("fifo");
    assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());

    // This only ends once the last process has closed the other end.
    let reader = std::thread::spawn({
        let fifo = fifo.clone();
        move || std::fs::read(fifo).unwrap()
    });
    let writer = std::fs::File::options().write(true).open(&fifo).unwrap();
    let script =
        format!("exec 3>'{}'; {GREETS} (sleep 60; echo survived >&3) & wait", fifo.display());
    let words = ["n1 doesn't reply to `start`", "seed 0", "0 passed, 1 failed"];
    assert_says(&["--jobs", "1", "--timeout", "2", "--", "sh", "-c", &script], 1, &words);

    drop(writer);
    assert_eq!(reader.join().unwrap(), b"");
}

#[test]
fn the_example_passes_with_files_of_any_bytes() {
    let changes = [
        [
            r#"self.io.sync("vote")"#,
            r#"self.io.write("é", bytes(range(256))); self.io.sync("é"); self.io.sync("vote")"#,
        ],
        [
            "self.commit = 0",
            r#"self.commit = 0; assert not self.term or io.files["é"] == bytes(range(256))"#,
        ],
    ];
    let words = ["2 passed, 0 failed", "not checked: snapshots", "ticks per failover"];
    assert_python(&changes, &["persist_one", "same_seed", "2c", "--seeds", "0..2"], 0, &words);
}

#[test]
fn a_mistake_is_shrunk_and_an_exception_has_its_line() {
    let forgets = [["json.dumps([term, voted_for])", "json.dumps([term, None])"]];
    let words = ["Election Safety", "power loss", "raftcheck rival_candidates --seeds ", "page: "];
    if let Some(said) = assert_python(&forgets, &["rival", "--jobs", "1"], 1, &words) {
        let (_, votes) = said.split_once("as candidates in that term:\n").expect("the votes");
        let voter =
            |line: &str| line.split(' ').find(|word| word.starts_with('n')).map(String::from);
        let voters: Vec<_> = votes.lines().take_while(|it| *it != "faults:").map(voter).collect();
        assert!((1..voters.len()).any(|at| voters[..at].contains(&voters[at])), "{votes}");
    }

    let raises = [[r#"self.role = "leader""#, "1 / 0"]];
    let words = ["fails in `receive`", "in become_leader", "ZeroDivisionError", "faults: none"];
    assert_python(&raises, &["persist_one", "--jobs", "1"], 1, &words);
}

#[test]
fn a_constant_election_timeout_passes_but_costs_many_terms() {
    let random = "self.io.random.randrange(self.ELECTION_TICKS // 2, self.ELECTION_TICKS)";
    let Some(said) = assert_python(&[[random, "10"]], &["one_node"], 0, &[]) else { return };
    let (_, row) = said.split_once("terms per failover").expect("the costs");
    let terms: f64 =
        row.split_whitespace().next().and_then(|it| it.parse().ok()).expect("a figure");
    assert!(terms > 5.0, "{said}");
}

#[test]
fn a_leader_that_keeps_its_match_index_fails() {
    let kept = r#"{**dict.fromkeys(self.io.peers, 0), **getattr(self, "matched", {})}"#;
    let keeps = [["dict.fromkeys(self.io.peers, 0)", kept]];
    assert_python(&keeps, &["leads_again", "--jobs", "1"], 1, &["FAILED leads_again"]);
}

#[test]
fn a_run_that_does_not_repeat_has_its_cause() {
    let clock = [["self.io.random.randrange", r#"__import__("random").randrange"#], NO_DISK];
    let words = ["The same seed gives the same run", "a clock"];
    assert_python(&clock, &["same_seed", "--jobs", "1"], 2, &words);

    let global =
        [["self.store = Store()", r#"self.store = globals().setdefault("kept", Store())"#]];
    let arguments = ["basic_2b", "--jobs", "1"];
    assert_python(&global, &arguments, 2, &["a global variable", "The first run has failed"]);
    assert_python(&global, &["basic_2b", "--fresh"], 0, &["1 passed"]);
}

#[test]
fn the_command_in_a_report_runs_only_its_test() {
    let fails = format!(r#"{GREETS} echo '{{"error": "no"}}'; cat >&2"#);
    let arguments = ["figure_8", "--fresh", "--timeout", "60", "--", "sh", "-c", &fails];
    let words = ["figure_8 --seeds 0 --timeout 60 -- sh", "0 passed, 1 failed, 0 not run"];
    assert_says(&arguments, 1, &words);
}

#[test]
fn the_result_names_what_was_left_out() {
    let changes = [NO_DISK, ["self.io.sync(", "("], ["def status(", "def no_status("]];
    assert_python(&changes, &["persist_one"], 0, &["there is no disk", "there is no status"]);
}

#[test]
fn any_death_after_a_start_is_a_panic() {
    let frames = "seq -f '    at frame %g' 99";
    let noise = "seq -f 'a line of the log, %g' 50000";
    for (ending, words) in [
        ("exit 0", "ends with exit status: 0 during `tick`"),
        ("ulimit -c 0; kill -ABRT $$", "SIGABRT"),
        ("kill -KILL $$", "is killed by SIGKILL"),
        ("exec >&-; cat >&2", "closes its standard output during `tick`"),
        ("sleep 60 & exit 3", "ends with exit status: 3"),
        ("(seq 99; echo 'no entry 3'; seq -f '  frame %g' 99) >&2; exit 1", "no entry 3"),
        ("printf 'half a reply'; exit 3", "half a reply"),
        (
            &format!("({noise}; echo 'TypeError: x'; {frames}) >&2; exit 1"),
            "x\n        at frame 1\n",
        ),
    ] {
        let script = format!("{STARTS} {ending}");
        let options =
            "basic_2b one_partition --fresh --jobs 1 --timeout 60 --shrink-secs 0 -- sh -c";
        let arguments = Vec::from_iter(options.split(' ').chain([script.as_str()]));
        let all =
            [words, "A node doesn't panic", "2 failed, 0 not run", "not shrunk, since basic_2b"];
        assert_says(&arguments, 1, &all);
    }
}

#[test]
fn a_death_is_shrunk_and_has_the_users_line() {
    let aborts = [[
        "self.log[index - 1 :] = [entry]\n\n        self.role",
        "__import__('os').kill(__import__('os').getpid(), 11)\n\n        self.role",
    ]];
    let words = ["SIGSEGV", "during `start`", "in __init__"];
    let Some(said) = assert_python(&aborts, &["persist_one", "--jobs", "1"], 1, &words) else {
        return;
    };
    let (report, _) = said.split_once("\npage: ").expect(&said);
    assert_eq!(report.matches(" stops: ").count(), 1, "{report}");
    assert!(report.contains("were on: overtaking messages and power loss."), "{report}");
}

#[test]
fn a_failure_is_printed_before_it_is_shrunk() {
    // The third process is the first that shrinks, and never replies.
    let dir = TempDir::new().unwrap();
    let script = format!(
        r#"{STARTS} echo >> count; [ $(wc -l < count) = 3 ] && sleep 600;
           echo '{{"error": "in answer()", "promise": "Callbacks are answered"}}'"#
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftcheck"));
    command.args(["one_node", "--jobs", "1", "--timeout", "600", "--shrink-secs", "600"]);
    command.args(["--", "sh", "-c", &script]).current_dir(&dir).env("TMPDIR", dir.path());
    let mut endless = command.stdout(Stdio::piped()).spawn().unwrap();

    let line = BufReader::new(endless.stdout.as_mut().unwrap()).lines().nth(1).unwrap().unwrap();
    assert_eq!(line, "  seed 0 of one_node has broken: Callbacks are answered");
    assert!(endless.try_wait().unwrap().is_none());
    endless.kill().unwrap();
    endless.wait().unwrap();
}

#[test]
fn shrinking_has_a_deadline_and_keeps_the_named_promise() {
    let script = format!(r#"{STARTS} echo '{{"error": "in f", "promise": "Calls end"}}'; cat >&2"#);
    let arguments =
        ["one_node", "--shrink-secs", "0", "--timeout", "60", "--", "sh", "-c", &script];
    assert_says(&arguments, 1, &["\nbroken: Calls end\n", "in f", "run out of time"]);
}

#[test]
fn no_process_or_folder_outlives_a_killed_run() {
    let dir = TempDir::new().unwrap();
    let script = r#"mkdir "$TMPDIR/own"; (echo "$TMPDIR" >&2; exec sleep 600 >&3) & wait"#;
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$@" 3>&1"#, "sh", env!("CARGO_BIN_EXE_raftcheck")]);
    command.args(["--seeds", "0", "--timeout", "600", "--", "sh", "-c", script]);
    command.env("TMPDIR", dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut run = command.spawn().unwrap();

    let folder = BufReader::new(run.stderr.as_mut().unwrap()).lines().next().unwrap().unwrap();
    assert!(Path::new(&folder).starts_with(&dir) && Path::new(&folder).join("own").exists());
    run.kill().unwrap();
    run.wait().unwrap();

    // Every descendant has inherited this pipe, so it ends with the last one.
    run.stdout.unwrap().read_to_end(&mut Vec::new()).unwrap();
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn empty_fields_mean_nothing() {
    // As a struct in Go prints them, with and without `omitempty`, and as Lua prints a list.
    let serve = r#"
import raftcheck
def reply(line, plain=raftcheck._reply):
    fields = {"protocol": None, "error": "", "promise": None, "status": {}, **json.loads(line)}
    fields |= {"election_ticks": None, "has_disk": None, "effects": fields.get("effects") or {}}
    fields["status"] = {name: it for name, it in fields["status"].items() if it}
    for effect in fields["effects"]:
        effect |= {"remove": None, "unknown": {"id": 0}}
        if "done" in effect:
            effect["done"]["result"] = effect["done"]["result"] or ""
    plain(json.dumps(fields))
raftcheck._reply = reply
serve(Raft)"#;
    assert_python(
        &[["    serve(Raft)", &format!("    pass{serve}")]],
        &["two_nodes", "--seeds", "0..2"],
        0,
        &["1 passed"],
    );
}

#[test]
fn a_limit_of_the_machine_is_not_held_against_the_node() {
    let dir = TempDir::new().unwrap();
    let once = |name, what| {
        let mark = dir.path().join(name);
        format!(
            "self.commit = 0\n        import os\n        if not os.path.exists({mark:?}): os.mkdir({mark:?}); {what}"
        )
    };
    let arguments = ["one_node", "--seeds", "0..2", "--jobs", "1"];

    let killed = once("killed", "os.kill(os.getpid(), 9)");
    assert_python(&[["self.commit = 0", &killed]], &arguments, 0, &["not counted", "SIGKILL"]);
    let short = once("short", "raise OSError(24, os.strerror(24))");
    assert_python(&[["self.commit = 0", &short]], &arguments, 0, &["1 passed"]);

    // Five nodes need more files than this.
    let script = format!("{GREETS} echo {{}}; cat >&2");
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -n 20; exec "$@""#, "sh", env!("CARGO_BIN_EXE_raftcheck")]);
    let output =
        command.args(["basic_2b", "--timeout", "60", "--", "sh", "-c", &script]).output().unwrap();
    let [said, warned] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(
        said.starts_with("0 passed, 0 failed") && warned.contains("open files"),
        "{said}{warned}"
    );
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn a_report_and_its_page_show_the_message_in_hand() {
    let counts_old_votes = [[
        r#"message["term"] < self.term:"#,
        r#"message["term"] < self.term and message["type"] != "Vote":"#,
    ]];
    let words = ["is handling this once more, which n", "\n  Vote {", "repeated messages"];
    let Some(said) = assert_python(&counts_old_votes, &["old_replies", "--jobs", "1"], 1, &words)
    else {
        return;
    };
    let (_, violation) = said.split_once(r#""culprit":"#).expect("a page");
    assert!(violation[..20].contains(r#","message":"#) && said.contains("(sent at "));
}

#[test]
fn the_faults_of_the_course_have_no_power_loss() {
    let unsynced = [[r#"self.io.sync("log")"#, "pass"]];
    let words = ["were on: overtaking messages and power loss.", "add --course-faults"];
    assert_python(&unsynced, &["one_node", "--jobs", "1"], 1, &words);
    assert_python(&unsynced, &["one_node", "--course-faults"], 0, &["not checked: faults that"]);
}

#[test]
fn the_faults_of_the_course_neither_repeat_nor_reorder() {
    let counts = r#"
class Counter(Raft):
    HAS_DISK = False

    def __init__(self, io):
        numbers, send, self.latest = iter(range(1, 1 << 30)), io.send, {}
        io.send = lambda to, message: send(to, message | {"serial": next(numbers)})
        super().__init__(io)

    def receive(self, sender, message):
        assert message["serial"] > self.latest.get(sender, 0), "an old message"
        self.latest[sender] = message["serial"]
        super().receive(sender, message)

serve(Counter)"#;
    let changes = [["    serve(Raft)", &format!("    pass{counts}")]];
    let words = ["an old message", "faults: none", "were on: overtaking messages."];
    assert_python(&changes, &["concurrent_2b", "--seeds", "0"], 1, &words);

    let arguments = ["unreliable_2b", "old_replies", "churn", "--seeds", "0..2", "--course-faults"];
    assert_python(&changes, &arguments, 0, &["3 passed"]);
}

#[test]
fn an_error_can_show_its_entry_and_the_last_status() {
    let status =
        r#"{"role": "follower", "commit": 2, "log": [1, 4], "applied": 2, "on_disk": true}"#;
    let script =
        format!(r#"{STARTS} echo '{{"error": "no", "entry": 2, "status": {status}}}'; cat >&2"#);
    let arguments = ["one_node", "--course-faults", "--timeout", "60", "--", "sh", "-c", &script];
    let said = assert_says(&arguments, 1, &["n1: 1@1 [2@4]", "--seeds 0 --course-faults"]);

    for word in [r#""culprit":2"#, r#""applied":2"#, "Each log is the one on"] {
        assert!(said.contains(word), "the page lacks {word}");
    }
    assert!(!said.contains("further faults"));
}

#[test]
fn a_silent_candidate_has_a_working_clock() {
    let reply = r#"{"status": {"role": "candidate", "term": 1}, "idle": 9999}"#;
    let script = format!("{GREETS} while echo '{reply}'; read call; do :; done");
    let arguments = ["while_idle", "--seeds", "0", "--timeout", "60", "--", "sh", "-c", &script];
    assert_says(&arguments, 1, &["ever sent a message, although an election has begun"]);
}

#[test]
fn a_stall_shows_the_last_request_and_its_reply() {
    let rejects = [
        [r#"not self.has(message["prev_term"], prev)"#, "True"],
        ["ELECTION_TICKS // 2, self.ELECTION_TICKS", "SHORTEST, 9"],
        ["    def tick(", "    ELECTION_TICKS, SHORTEST = 1, 5\n    def tick("],
    ];
    let words = ["makes progress", ": AppendEntries {", "replies: Rejected {", "a client asks"];
    let Some(said) = assert_python(&rejects, &["while_idle", "--seeds", "0"], 1, &words) else {
        return;
    };
    assert!(said.split_once("Broken: ").expect("a page").1.contains("replies: Rejected {"));
}

#[test]
fn a_read_is_not_confirmed_by_an_old_round() {
    // A round has the id of its read, and confirms all reads before it, as in etcd's issue 20418.
    let read_index = r#"
class Reader(Raft):
    def become_leader(self):
        self.rounds = {}
        super().become_leader()

    def request(self, request):
        if request["op"] != "get":
            super().request(request)
        elif self.role == "leader" and self.term_at(self.commit) == self.term:
            self.rounds.setdefault(request["id"], (request["key"], {self.io.id}))
            for peer in self.io.peers:
                self.io.send(peer, {"type": "Ask", "term": self.term, "get": request})
        elif self.role == "follower" and self.leader:
            self.io.send(self.leader, {"type": "Forward", "term": self.term, "get": request})

    def receive(self, sender, message):
        if "get" not in message:
            return super().receive(sender, message)
        kind, id = message["term"] == self.term and message["type"], message["get"]["id"]
        if kind == "Ask":
            self.io.send(sender, message | {"type": "Yes"})
        elif kind == "Forward":
            self.request(message["get"])
        elif kind == "Yes" and self.role == "leader" and id in self.rounds:
            self.rounds[id][1].add(sender)
            while id in self.rounds and len(self.rounds[id][1]) >= self.majority:
                oldest = next(iter(self.rounds))
                self.io.done(oldest, self.store.data.get(self.rounds.pop(oldest)[0]))

serve(Reader)"#;
    let changes = [["    serve(Raft)", &format!("    pass{read_index}")]];
    assert_python(
        &changes,
        &["old_forwarded_reads", "--seeds", "0"],
        1,
        &["linearizable", "\n  Yes {"],
    );
}
