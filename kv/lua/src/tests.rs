use std::fmt::Write;
use std::thread;

use bytes::Bytes;
use mlua::Lua;

use super::redis::sha1_hex;
use super::{Invocation, Store, compile, run};
use crate::SCRIPT_BYTES_MAX;

const STOPPED: &str = "ERR stopped";
const OUT_OF_MEMORY: &str = "ERR the script needs more than 64 MiB of memory";

/// Builds a table `t` with 32 elements and a length of 671,088,640.
const SPARSE: &str = "local t = {1, 1, 1, 1, [5] = 1, [10] = 1, [20] = 1, [40] = 1, [80] = 1, \
    [160] = 1, [320] = 1, [640] = 1, [1280] = 1, [2560] = 1, [5*2^10] = 1, [5*2^11] = 1, \
    [5*2^12] = 1, [5*2^13] = 1, [5*2^14] = 1, [5*2^15] = 1, [5*2^16] = 1, [5*2^17] = 1, \
    [5*2^18] = 1, [5*2^19] = 1, [5*2^20] = 1, [5*2^21] = 1, [5*2^22] = 1, [5*2^23] = 1, \
    [5*2^24] = 1, [5*2^25] = 1, [5*2^26] = 1, [5*2^27] = 1}";

/// A store in which the key `k` holds `v`. Writes have no effect.
struct Mock {
    /// `must_stop` says yes exactly once, so a script must not get a second chance.
    stop_at_check: usize,
    checks: usize,
    calls: usize,
    shortages: usize,
}

impl Mock {
    fn stopping_at(check: usize) -> Self {
        Self { stop_at_check: check, checks: 0, calls: 0, shortages: 0 }
    }
}

impl Store for Mock {
    fn call(&mut self, args: &[Bytes], is_read_only: bool) -> Bytes {
        self.calls += 1;
        match &*args[0] {
            b"echo" => format!("${}\r\n{}\r\n", args[1].len(), args[1].escape_ascii()).into(),
            b"get" if args[1] == "k" => "$1\r\nv\r\n".into(),
            b"get" => "$-1\r\n".into(),
            b"mget" => "*2\r\n$1\r\nv\r\n$-1\r\n".into(),
            b"incr" => "-ERR value is not an integer or out of range\r\n".into(),
            b"set" if is_read_only => {
                "-ERR Write commands are not allowed from read-only scripts.\r\n".into()
            }
            b"set" => "+OK\r\n".into(),
            _ => format!(":{}\r\n", args.len() - 2).into(),
        }
    }

    fn must_stop(&mut self) -> Option<&'static str> {
        self.checks += 1;
        (self.checks == self.stop_at_check).then_some(STOPPED)
    }

    fn on_memory_shortage(&mut self) {
        self.shortages += 1;
    }
}

fn run_with(
    source: &str,
    store: &mut Mock,
    adjust: impl FnOnce(&mut Invocation<'_>),
) -> Result<Bytes, String> {
    let mut invocation = Invocation {
        source: &Bytes::copy_from_slice(source.as_bytes()),
        keys: &["k".into()],
        args: &["a1".into(), "2".into()],
        seed: 1,
        memory_max: usize::MAX,
        is_resp3: false,
        is_read_only: false,
    };
    adjust(&mut invocation);
    run(&invocation, store)
}

fn eval(source: &str) -> Result<Bytes, String> {
    run_with(source, &mut Mock::stopping_at(usize::MAX), |_| {})
}

/// Returns a result in the notation of `cases.txt`.
fn show(source: &str, result: Result<Bytes, String>) -> String {
    let reply = result.unwrap_or_else(|error| format!("-{error}\r\n").into());
    let mut text = String::new();
    for &byte in &reply {
        match byte {
            b' '..=b'~' => text.push(byte.into()),
            _ => write!(text, "\\x{byte:02x}").unwrap(),
        }
    }

    let location = format!(" script: {}, on @user_script:", sha1_hex(source.as_bytes()));
    if let Some((message, line)) = text.split_once(&location) {
        text = format!("{message} @{}", line.replace('.', ""));
    }
    text.replace("\\x0d\\x0a", "|")
}

/// Runs a test with the stack of a production thread.
fn with_full_stack(test: fn()) {
    thread::Builder::new().stack_size(32 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn replies_match_redis() {
    with_full_stack(|| {
        let lines: Vec<_> = include_str!("cases.txt").lines().skip(3).collect();
        for case in lines.chunks(2) {
            let is_resp3 = case[0].starts_with("3 ");
            let source = case[0].trim_start_matches("3 ").replace("@@", "\n");
            let store = &mut Mock::stopping_at(usize::MAX);

            let result = run_with(&source, store, |invocation| invocation.is_resp3 = is_resp3);
            assert_eq!(show(&source, result), case[1].trim_start(), "{source}");
        }
    });
}

#[test]
fn only_a_raised_error_fails_the_run() {
    assert!(eval("return redis.pcall('incr', 'k')").is_ok());
    assert!(eval("return redis.call('incr', 'k')").is_err());
    assert!(eval("error({err = 'a\\r\\nb'})").unwrap_err().starts_with("a  b script:"));
}

#[test]
fn a_read_only_invocation_makes_read_only_calls() {
    let store = &mut Mock::stopping_at(usize::MAX);
    let result = run_with("redis.call('set', 'k', 1)", store, |run| run.is_read_only = true);
    assert!(result.unwrap_err().starts_with("ERR Write commands are not allowed"));
}

#[test]
fn unsafe_sources_are_refused() {
    let bytecode = Lua::new().load("return 1").into_function().unwrap().dump(false);
    assert!(compile(&bytecode.into()).unwrap_err().contains("is Lua bytecode"));

    for (source, problem) in [
        (" ".repeat(SCRIPT_BYTES_MAX + 1), "longer than 128 KiB"),
        (format!("return 1{}", " or 1".repeat(4097)), "more than 4096 of the words"),
        ("return (".into(), "Error compiling script"),
        ("#!js\n".into(), "Unexpected engine"),
    ] {
        let error = eval(&source).unwrap_err();
        assert!(error.contains(problem), "{error}");
        assert_eq!(compile(&source.into()), Err(error));
    }
}

#[test]
fn unsafe_globals_are_absent() {
    let names = "load loadstring dofile loadfile require module print getfenv setfenv newproxy \
                 coroutine os io debug package";
    for name in names.split(' ') {
        assert!(eval(&format!("return {name}")).unwrap_err().contains("nonexistent"), "{name}");
    }
    assert_eq!(eval("return string.dump or ('').dump or 0").unwrap(), ":0\r\n");
}

#[test]
fn shared_tables_are_read_only() {
    let tables = "_G _G._G redis cjson bit math string table rawget(_G,'math') getmetatable('') \
                  getmetatable('').__index";
    let writes = [
        "t.x = 1",
        "rawset(t, 'x', 1)",
        "table.insert(t, 1)",
        "table.insert(t, 1, 1)",
        "setmetatable(t, nil)",
    ];
    for table in tables.split(' ') {
        for write in writes {
            let error = eval(&format!("local t = {table} {write}")).unwrap_err();
            assert!(error.contains("Attempt to modify a readonly table"), "{table}: {write}");
        }
        assert_eq!(eval(&format!("return getmetatable({table})")).unwrap(), "$-1\r\n");
    }
}

#[test]
fn a_run_leaves_no_state_behind() {
    let probe = "return {KEYS[1], #ARGV, math.random(1e9), redis.call('get', 'no') == false}";
    let expected = eval(probe);

    eval("KEYS[1] = 1 ARGV[3] = 1 math.randomseed(7) redis.setresp(3)").unwrap();
    assert_eq!(eval(probe), expected);
    assert_ne!(run_with(probe, &mut Mock::stopping_at(usize::MAX), |run| run.seed = 2), expected);

    // The real function would return the previous setting.
    for option in ["setpause", "setstepmul", "setstepmul\\0"] {
        assert_eq!(eval(&format!("return collectgarbage('{option}', 1)")).unwrap(), ":0\r\n");
    }
}

#[test]
fn long_work_is_stopped() {
    let shared = "local t = {} for i = 1, 60 do t = {t, t} end";
    for source in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function f() while true do end end xpcall(f, f)",
        "xpcall(error, function() while true do end end)",
        "('a'):rep(40):find(('a*'):rep(20) .. 'b')",
        "pcall(string.match, ('a'):rep(40), ('a-'):rep(20) .. 'b')",
        "('a'):rep(40):gsub(('a*'):rep(20) .. 'b', '')",
        "('a'):rep(40):gsub(('a*'):rep(20) .. 'b', {})",
        "('a'):rep(40):gmatch(('a*'):rep(20) .. 'b')()",
        "('a'):rep(40):gfind(('a*'):rep(20) .. 'b')()",
        "('('):rep(1e4):find('%b()')",
        "('a'):rep(1e3):gsub('', ('%0'):rep(1e3))",
        "cjson.decode('[' .. ('1,'):rep(1e5) .. '1]')",
        "table.insert({}, -2^31, 1)",
        "table.sort({('x'):rep(5000):byte(1, -1)})",
        &format!("{SPARSE} table.insert(t, 1, 1)"),
        &format!("{SPARSE} table.remove(setmetatable(t, {{}}), 1)"),
        &format!("{SPARSE} table.sort(t, rawequal)"),
        &format!("{SPARSE} table.foreachi(t, math.randomseed)"),
        &format!("{shared} return t"),
        &format!("{shared} cjson.encode(t)"),
    ] {
        let store = &mut Mock::stopping_at(50);
        assert_eq!(run_with(source, store, |_| {}), Err(STOPPED.into()), "{source}");
        assert_eq!(eval("return 1").unwrap(), ":1\r\n");
    }
}

#[test]
fn no_command_runs_after_a_stop() {
    let store = &mut Mock::stopping_at(1);
    let source = "pcall(redis.pcall, 'get', 'k') redis.call('get', 'k')";
    assert_eq!(run_with(source, store, |_| {}), Err(STOPPED.into()));
    assert_eq!(store.calls, 1);
}

#[test]
fn a_large_heap_is_checked_more_often() {
    let checks = |bytes: usize| {
        let store = &mut Mock::stopping_at(usize::MAX);
        run_with(&format!("local s = ('x'):rep({bytes}) for i = 1, 1e4 do end"), store, |_| {})
            .map(|_| store.checks)
    };
    assert!(checks(20 << 20).unwrap() > 5 * checks(1).unwrap());
}

#[test]
fn limits_end_the_run() {
    let doubling = "function() local s = 'x' while true do s = s .. s end end";
    let large = "local s = ('x'):rep(2^23)";
    for (source, error) in [
        (format!("pcall({doubling})"), OUT_OF_MEMORY),
        (format!("xpcall(error, {doubling})"), OUT_OF_MEMORY),
        ("pcall(string.rep, 'x', 2^40)".into(), OUT_OF_MEMORY),
        ("pcall(string.rep, 'x', 2^26)".into(), OUT_OF_MEMORY),
        (format!("{large} pcall(string.gsub, ('a'):rep(1e4), '', s)"), OUT_OF_MEMORY),
        (format!("{large} redis.pcall('del', s, s, s, s, s, s, s, s)"), OUT_OF_MEMORY),
        (format!("{large} return {{s, s}}"), "ERR the script's reply is larger than 16 MiB"),
        (
            "local t = {} t.map = t return t".into(),
            "ERR the script's reply nests more than 128 tables",
        ),
    ] {
        assert_eq!(eval(&source), Err(error.into()), "{source}");
    }
}

#[test]
fn a_run_only_gets_the_memory_that_the_store_can_spare() {
    for source in [
        "local t = {} for i = 1, 1e5 do t[i] = {} end",
        "pcall(string.rep, 'x', 2^21)",
        "local s = ('x'):rep(2^19) redis.pcall('del', s, s, s)",
        "local s = ('x'):rep(2^19) return {s, s, s}",
    ] {
        let store = &mut Mock::stopping_at(usize::MAX);
        let error = run_with(source, store, |run| run.memory_max = 1 << 20).unwrap_err();
        assert!(error.starts_with("OOM "), "{source}: {error}");
        assert!(run_with(source, store, |run| run.memory_max = 32 << 20).is_ok(), "{source}");
        assert_eq!(store.shortages, 1, "{source}");
    }
}

#[test]
fn huge_counts_are_harmless() {
    assert_eq!(eval("return string.rep('', 2^53)").unwrap(), "$0\r\n\r\n");
}

/// Whether the overflow does harm depends on the C compiler. Lua itself accepts the first range.
#[test]
fn cve_2025_46817_unpack_refuses_positions_that_could_overflow() {
    for range in ["2^30, 2^30", "0, 2^31 - 1", "-2^31, 2^31 - 1", "2^31 - 1, 2^31 - 1", "0/0, 1"] {
        let error = eval(&format!("unpack({{}}, {range})")).unwrap_err();
        assert!(error.contains("too many results to unpack"), "{range}");
    }
}

#[test]
fn cve_2025_46819_a_huge_delimiter_never_reaches_the_lexer() {
    let source = format!("return [{0}[text]{0}]", "=".repeat(1 << 20));
    let error = eval(&source).unwrap_err();
    assert!(error.starts_with("ERR the script is longer than"), "{error}");
    assert_eq!(compile(&source.into()), Err(error));
}

#[test]
fn cve_2025_46819_and_49844_a_script_cannot_call_the_compiler() {
    assert_eq!(eval("return type(rawget(_G, 'load'))").unwrap(), "$3\r\nnil\r\n");
    assert_eq!(eval("return type(rawget(_G, 'loadstring'))").unwrap(), "$3\r\nnil\r\n");
}

/// If the keys of a table all have one hash, their order doesn't depend on their bytes.
#[test]
fn every_byte_of_a_string_changes_its_hash() {
    let source = "
        local function order(len, at, base)
          local keys, order = {}, ''
          for i = 1, 16 do
            keys[('x'):rep(at - 1) .. string.char(base + i) .. ('x'):rep(len - at)] = i
          end
          for _, i in pairs(keys) do order = order .. ' ' .. i end
          return order
        end
        for _, len in ipairs {32, 33, 63, 64, 65, 500} do
          for at = 1, len do
            if order(len, at, 0) == order(len, at, 100) then return {len, at} end
          end
        end";
    assert_eq!(eval(source).unwrap(), "$-1\r\n");
}

#[test]
fn equal_long_strings_stay_identical_while_the_collector_runs() {
    let source = "
        local prefix, kept = ('x'):rep(40), {}
        for i = 1, 1e5 do
          local before = kept[i % 97]
          if before and before ~= prefix .. (i - 97) % 1999 then return i end
          kept[i % 97] = prefix .. i % 1999
        end";
    assert_eq!(eval(source).unwrap(), "$-1\r\n");
}

#[test]
fn the_deepest_nesting_fits_the_stack() {
    with_full_stack(|| {
        // Each of these runs on top of almost as many C calls as Lua allows.
        for (deepest, problem) in [
            ("('a'):rep(2000):find(('a?'):rep(2000))", "pattern too complex"),
            ("cjson.decode(('{\"a\":'):rep(2000))", "too many nested data structures"),
            ("local t = {} t.t = t cjson.encode(t)", "excessive nesting"),
            ("local function g() g() end g()", "stack overflow"),
        ] {
            let source = format!(
                "local function f(n) if n == 0 then {deepest} end \
                 table.foreach({{1}}, function() f(n - 1) end) end f(190)"
            );
            let error = eval(&source).unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    });
}

/// The vendored Lua has the fix for CVE-2014-5461, so we need no guard of our own.
#[test]
fn a_vararg_function_can_have_many_parameters() {
    let parameters: String = (0..190).map(|index| format!("p{index}, ")).collect();
    let source = format!("local function f({parameters}...) return ... end return f() or 1");
    assert_eq!(eval(&source).unwrap(), ":1\r\n");
}

#[test]
fn patterns_match_as_in_lua() {
    const PIECES: &str = "a a b 1 . . %a %d %W %s %z %% % [ab] [^a] [a-c] []] [%d-] [a-%] [ ] ^ $ \
                          * * + - ? ( ) ( ) () (a) (.-) %1 %2 %0 %b() %baa %b %f[a] %f[%z] %f \\0";
    const COMPARE: &str = "
        local out = {}
        local function note(ok, ...)
          for i = 1, select('#', ...) do
            local text = tostring((select(i, ...)))
            out[#out + 1] = ok and text or text:match('[^:]*$'):match('%S.*')
          end
          out[#out + 1] = ';'
        end
        note(pcall(string.find, s, p, n))
        note(pcall(string.match, s, p, n))
        note(pcall(string.gsub, s, p, r))
        -- With a table, Lua overlooks an unfinished capture after the first. We report it.
        if pcall(string.gsub, s, p, type) then
          note(pcall(string.gsub, s, p, {a = 'A', b = false, 1}, n + 2))
        end
        note(pcall(string.gsub, s, p, function(x, y) return y end))
        note(pcall(function() for x, y in s:gmatch(p) do note(true, x, y) end end))
        return table.concat(out, ',')";

    let lua = Lua::new();
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..500 {
        let mut pick = |pieces: &str, count_max: usize| -> String {
            let pieces: Vec<_> = pieces.split(' ').collect();
            (0..random.usize(..=count_max)).map(|_| pieces[random.usize(..pieces.len())]).collect()
        };
        let text = pick("a a a b 1 ( ) ] - ^ \\t \\0 \\200", 8);
        let pattern = pick(PIECES, 4);
        let template = pick("x %0 %1 %2 %% %", 2);
        let input = format!("'{text}', '{pattern}', '{template}', {}", random.i32(-3..6));
        let source = format!("local s, p, r, n = {input} {COMPARE}");

        let expected = lua.load(&source).eval::<mlua::LuaString>().unwrap().as_bytes();
        let expected = [format!("${}\r\n", expected.len()).as_bytes(), &expected, b"\r\n"].concat();
        assert_eq!(eval(&source).unwrap(), Bytes::from(expected), "{input}");
    }
}
