-- Returns the globals of scripts, and the read-only view through which scripts see them.
--
-- The instruction hook can't interrupt a C function. So each C function whose time isn't bounded
-- by the size of the heap is replaced here or in `strings.rs`.
--
-- The originals stay in locals with their own names, because Lua takes the function's name in an
-- error from the variable. A guard leaves arguments of the wrong type for the original to refuse.

local native, redis, cjson, bit = ...
local check, next_match, recover = native.check, native.next_match, native.recover

local collectgarbage, error, getmetatable, pcall = collectgarbage, error, getmetatable, pcall
local rawget, rawset, select, setmetatable = rawget, rawset, select, setmetatable
local tonumber, type, unpack, min, modf = tonumber, type, unpack, math.min, math.modf
local concat, foreach, foreachi = table.concat, table.foreach, table.foreachi
local insert, remove, sort = table.insert, table.remove, table.sort
local gsub, sub = string.gsub, string.sub

-- Leaving out `load` and `loadstring` guards against CVE-2025-49844 and CVE-2025-46819. With them,
-- a script could compile code past the guards in `interpreter.rs` and `source.rs`.
local globals = {}
for _, name in ipairs {
  "_VERSION", "assert", "error", "gcinfo", "getmetatable", "ipairs", "next", "pairs", "rawequal",
  "select", "tonumber", "tostring", "type",
} do
  globals[name] = _G[name]
end

-- Read-only tables ------------------------------------------------------------------------------

-- A view is an empty table that forwards reads. This maps each view to the table behind it.
local viewed = {}

local function refuse_write()
  error("Attempt to modify a readonly table")
end

local function read_only(contents)
  local metatable = { __index = contents, __newindex = refuse_write, __metatable = false }
  local view = setmetatable({}, metatable)
  viewed[view] = contents
  return view
end

local function check_writable(t)
  if viewed[t] then error("Attempt to modify a readonly table", 0) end
end

function globals.rawget(t, ...)
  return rawget(viewed[t] or t, ...)
end

function globals.rawset(t, ...)
  check_writable(t)
  return rawset(t, ...)
end

function globals.setmetatable(t, ...)
  check_writable(t)
  return setmetatable(t, ...)
end

-- Errors ----------------------------------------------------------------------------------------

local function after_pcall(ok, ...)
  if ok then return true, ... end

  local caught = recover((...))
  local text = type(caught) == "table" and rawget(caught, "err")
  return false, type(text) == "string" and text or caught
end

function globals.pcall(...)
  return after_pcall(pcall(...))
end

-- The handler runs after the stack has unwound. Lua's `xpcall` would run it with the hook off if
-- the error comes from the hook or from a finalizer.
local function after_xpcall(handler, ok, ...)
  if ok then return true, ... end

  local is_handled, result = pcall(handler, recover((...)))
  if is_handled then return false, result end
  recover(result)
  return false, "error in error handling"
end

function globals.xpcall(body, handler)
  return after_xpcall(handler, pcall(body))
end

-- The collector ---------------------------------------------------------------------------------

local is_setting = { stop = true, restart = true, setpause = true, setstepmul = true }

function globals.collectgarbage(option)
  -- Lua ignores whatever follows a NUL in the option.
  if type(option) == "string" and is_setting[option:match("^%Z*")] then return 0 end

  local result = collectgarbage(option)
  check()
  return result
end

-- Tables ----------------------------------------------------------------------------------------

local function to_integer(value)
  local number = tonumber(value)
  return number and (modf(number))
end

-- Guards against CVE-2025-46817: with larger positions, the count of results overflows an `int` in
-- Lua's `unpack`, which then writes past the end of the stack.
local POSITION_MAX = 2 ^ 30 - 1

function globals.unpack(t, first, last)
  if type(t) == "table" and (first or last) then
    local from, to = tonumber(first or 1) or 0, tonumber(last or #t) or 0
    local is_small = -POSITION_MAX <= from and from <= POSITION_MAX
      and -POSITION_MAX <= to and to <= POSITION_MAX
    if not is_small then
      if from > to then return end
      error("too many results to unpack")
    end
  end
  return unpack(t, first, last)
end

-- Sets `t[i] = t[i + step]` for each `i` from `first` to `last`. A table with a few elements can
-- have a length in the billions, so this loop must not run in C.
local function shift(t, first, last, step)
  if getmetatable(t) == nil then
    for i = first, last, step do t[i] = t[i + step] end
  else
    for i = first, last, step do rawset(t, i, rawget(t, i + step)) end
  end
end

function table.insert(t, ...)
  if viewed[t] then check_writable(t) end
  local position, value = ...
  position = select("#", ...) == 2 and type(t) == "table" and to_integer(position)
  if not position then return insert(t, ...) end

  shift(t, #t + 1, position + 1, -1)
  rawset(t, position, value)
end

function table.remove(t, position)
  if position == nil then return remove(t) end
  local at = type(t) == "table" and to_integer(position)
  if not at then return remove(t, position) end

  local length = #t
  if not (1 <= at and at <= length) then return end
  local value = rawget(t, at)
  shift(t, at, length - 1, 1)
  rawset(t, length, nil)
  return value
end

-- Returns a Lua function that calls `callback`, so that the hook fires even if that is in C.
local function interruptible(callback)
  if type(callback) ~= "function" then return callback end
  return function(a, b) return (callback(a, b)) end
end

local function is_less(a, b)
  return a < b
end

function table.sort(t, is_before)
  return sort(t, is_before == nil and is_less or interruptible(is_before))
end

function table.foreach(t, visit)
  return foreach(t, interruptible(visit))
end

function table.foreachi(t, visit)
  return foreachi(t, interruptible(visit))
end

-- Formatting millions of numbers takes seconds, so long ranges are joined in slices.
local SLICE = 1024

function table.concat(t, separator, first, last)
  local from, to = to_integer(first or 1), type(t) == "table" and to_integer(last or #t)
  if not (from and to) then return concat(t, separator, first, last) end
  if not (from <= to) then return "" end
  if to - from < SLICE then return concat(t, separator, from, to) end

  local slices = {}
  for i = from, to, SLICE do
    slices[#slices + 1] = concat(t, separator, i, min(i + SLICE - 1, to))
    check()
  end
  return concat(slices, separator)
end

-- Strings ---------------------------------------------------------------------------------------

function string.gmatch(...)
  local text, pattern = native.gmatch(...)
  local from = 0

  local function advance(resume, _, _, ...)
    from = resume or #text + 1
    return ...
  end
  return function() return advance(next_match(text, pattern, from, false)) end
end

local function look_up(replacement, resume, start, finish, ...)
  if not resume then return end
  if type(replacement) == "table" then return resume, start, finish, replacement[...] end
  return resume, start, finish, (replacement(...))
end

-- Calls to the script happen here, so that its errors never pass through Rust, and so that the
-- partial results of nested calls count towards the memory limit.
function string.gsub(text, pattern, replacement, count_max)
  if type(replacement) ~= "function" and type(replacement) ~= "table" then
    return gsub(text, pattern, replacement, count_max)
  end
  text, pattern, count_max = native.gsub(text, pattern, replacement, count_max)

  local pieces, from, copied, count = {}, 0, 0, 0
  while count < count_max do
    local resume, start, finish, value = look_up(replacement, next_match(text, pattern, from, true))
    if not resume then break end

    if value then
      if type(value) ~= "string" and type(value) ~= "number" then
        error("invalid replacement value (a " .. type(value) .. ")")
      end
      pieces[#pieces + 1] = sub(text, copied + 1, start) .. value
      copied = finish
    end
    from, count = resume, count + 1
  end

  pieces[#pieces + 1] = sub(text, copied + 1)
  return concat(pieces), count
end

string.gfind = string.gmatch
string.dump = nil

-- The environment -------------------------------------------------------------------------------

for name, library in pairs {
  bit = bit, cjson = cjson, math = math, redis = redis, string = string, table = table,
} do
  globals[name] = read_only(library)
end
getmetatable("").__metatable = read_only { __index = globals.string }
globals._G = read_only(globals)

setmetatable(globals, {
  __index = function(_, name)
    if type(name) ~= "string" then name = tostring(name) end
    error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
  end,
})
return globals, globals._G
