-- The global environment of scripts. A script sees each shared table through an empty proxy, so that it
-- cannot affect later scripts.
local host = ...
local error, getmetatable, pairs, pcall, select, setmetatable, tostring, type, unpack =
    error, getmetatable, pairs, pcall, select, setmetatable, tostring, type, unpack

for name, replacement in pairs(host.string) do
    string[name] = replacement
end
-- The one table that all strings share is nobody's to change.
getmetatable("").__metatable = false

-- Nothing looks at the clock while Lua's own functions run, so long ones are counted by what they are about.
local LONG = 4096
local function counted(text, ...)
    if type(text) == "string" and #text > LONG then host.spend(#text / 8) end
    return text, ...
end

-- Called as fields, so that an error names the function that the script called.
local native = {
    char = string.char, concat = table.concat, format = string.format, insert = table.insert,
    lower = string.lower, max = math.max, min = math.min, remove = table.remove, rep = string.rep,
    reverse = string.reverse, sort = table.sort, sub = string.sub, unpack = unpack, upper = string.upper,
}

-- An argument without its fraction, as Lua's own functions read it.
local function integer(value, position, name)
    local number = tonumber(value)
    if number then return (math.modf(number)) end
    error(native.format("bad argument #%d to '%s' (number expected, got %s)", position, name, type(value)), 3)
end

function string.lower(...) return counted(native.lower(...)) end
function string.reverse(...) return counted(native.reverse(...)) end
function string.sub(...) return counted(native.sub(...)) end
function string.upper(...) return counted(native.upper(...)) end

-- One call may be given a long string thousands of times, and would convert it each time without a pause.
local function numbers(...)
    local values, count = { ... }, select("#", ...)
    for place = 1, count do
        if type(values[place]) == "string" then values[place] = tonumber((counted(values[place]))) or values[place] end
    end
    return unpack(values, 1, count)
end

function math.max(...)
    if select("#", ...) > 2 then return native.max(numbers(...)) end
    return native.max(...)
end

function math.min(...)
    if select("#", ...) > 2 then return native.min(numbers(...)) end
    return native.min(...)
end

function string.char(...)
    if select("#", ...) > 2 then return native.char(numbers(...)) end
    return native.char(...)
end

local function are_few_and_short(...)
    local count = select("#", ...)
    if count > 64 then return false end
    for place = 1, count do
        local value = select(place, ...)
        if type(value) == "string" and #value > 16 * LONG then return false end
    end
    return true
end

-- Many or long arguments are formatted one at a time, so that the script can be ended between them.
function string.format(...)
    if are_few_and_short(...) or type((...)) ~= "string" then return native.format(...) end
    local values, place = { ... }, 1
    local function convert(specifier)
        if specifier == "%%" then return "%" end
        place = place + 1
        return native.format(specifier, (counted(values[place])))
    end
    return (string.gsub(values[1], "%%[-+ #0]*%d*%.?%d*.?", convert))
end

-- A long list is joined in slices, for the same reason.
function table.concat(list, separator, first, last)
    if type(list) ~= "table" then return native.concat(list) end
    first, last = first and integer(first, 3, "concat") or 1, last and integer(last, 4, "concat") or #list
    if not (first > -2 ^ 31 and last < 2 ^ 31) then error("position out of bounds", 2) end
    if first > last then return "" end
    if last - first < LONG then return counted(native.concat(list, separator, first, last)) end
    local slices = {}
    for from = first, last, LONG do
        host.spend(LONG)
        slices[#slices + 1] = counted(native.concat(list, separator, from, native.min(from + LONG - 1, last)))
    end
    return counted(native.concat(slices, separator))
end

local repeated = host.repeated
function string.rep(text, count)
    if type(text) ~= "string" then text = native.rep(text, 1) end
    local length = #text
    count = integer(count, 2, "rep")
    if length == 0 or not (count >= 1) then return "" end
    if not (length * count <= host.most_bytes) then error("resulting string too large", 2) end
    return counted(repeated(text, count))
end

function string.gmatch(text, pattern)
    local place = 0
    local function given(next, ...)
        place = next
        return ...
    end
    return function() return given(host.next_match(text, pattern, place)) end
end
string.gfind = string.gmatch

-- An error of the function is what the caller gets, and not what became of it on its way.
local replaced = string.gsub
function string.gsub(text, pattern, by, most)
    if type(by) ~= "function" then return replaced(text, pattern, by, most) end
    local thrown
    local function replacement(...)
        local is_done, result = pcall(by, ...)
        if is_done then return result end
        thrown = { result }
        error("thrown", 0)
    end
    local is_done, result, count = pcall(replaced, text, pattern, replacement, most)
    if thrown then error(thrown[1], 0) end
    if not is_done then error(result, 0) end
    return result, count
end

-- Of a table with holes `#` may be far more than it has, and no step of Lua runs in Lua's own loops over it.
function table.foreachi(list, run)
    for place = 1, #list do
        local result = run(place, list[place])
        if result ~= nil then return result end
    end
end

function table.foreach(list, run)
    for name, value in pairs(list) do
        local result = run(name, value)
        if result ~= nil then return result end
    end
end

function table.maxn(list)
    local largest = 0
    for place in pairs(list) do
        if type(place) == "number" and place > largest then largest = place end
    end
    return largest
end

-- Lua moves one element after the other, from any place that it is told.
-- The longest list that fits the memory of a script. Only one with holes claims to be longer.
local LONGEST_LIST = host.most_bytes / 32
local function moved(list, place)
    local count = #list - place
    if count > LONGEST_LIST then error("too many elements to move", 3) end
    if count > LONG then host.spend(count) end
end

-- table.insert ignores metatables, so it is the one way to store something in a proxy.
local must_check_proxies = true

function table.insert(list, ...)
    must_check_proxies = true
    if select("#", ...) == 2 and type(list) == "table" then
        local place = integer((...), 2, "insert")
        if not (place >= 1 and place < 2 ^ 31) then error("position out of bounds", 2) end
        moved(list, place)
    end
    return native.insert(list, ...)
end

function table.remove(list, place)
    if place == nil or type(list) ~= "table" then return native.remove(list) end
    place = integer(place, 2, "remove")
    if not (place >= 1 and place <= #list) then return end
    moved(list, place)
    return native.remove(list, place)
end

-- In a bad order it takes as many steps as there are pairs: those of Lua are counted.
function table.sort(list, is_before)
    if is_before == nil then return native.sort(list, function(one, other) return one < other end) end
    if type(is_before) ~= "function" then return native.sort(list, is_before) end
    return native.sort(list, function(one, other) return is_before(one, other) end)
end

local redis = host.redis

-- Runs the commands of the current script; nil while a library is evaluated.
local run_command
-- The functions that a library has registered so far, by name; nil unless it is being evaluated.
local registered
-- Whether the library comes from FUNCTION LOAD. Stored ones may have been accepted under laxer rules.
local is_new_library = false

local function refuse_global(name, level)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", level + 1)
end

-- Redis hides these functions while a library is evaluated.
local function hidden_from_libraries(name, run)
    return function(...)
        if registered and is_new_library then refuse_global(name, 2) end
        return run(...)
    end
end

math.random, math.randomseed = hidden_from_libraries("math", host.random), host.randomseed
redis.setresp = hidden_from_libraries("setresp", redis.setresp)
redis.set_repl = hidden_from_libraries("set_repl", redis.set_repl)

local function command(name, ...)
    if not run_command then refuse_global(name, 3) end
    local count = select("#", ...)
    -- The host's stack is too small for the longest commands.
    if count > 1000 then return run_command({ n = count, ... }) end
    return run_command(false, ...)
end

function redis.pcall(...)
    local reply = command("pcall", ...)
    return reply
end

function redis.call(...)
    local reply = command("call", ...)
    if type(reply) == "table" and reply.err then error(reply, 0) end
    return reply
end

function redis.acl_check_cmd(...)
    if not run_command then refuse_global("acl_check_cmd", 2) end
    local is_permitted = run_command(true, ...)
    return is_permitted
end

local FLAGS = {
    ["allow-cross-slot-keys"] = true, ["allow-oom"] = true, ["allow-stale"] = true, ["no-cluster"] = true,
    ["no-writes"] = true,
}

local function checked_flags(flags)
    if type(flags) ~= "table" then
        error("flags argument to redis.register_function must be a table representing function flags", 3)
    end
    local names = {}
    for place, flag in ipairs(flags) do
        if not FLAGS[flag] then error("unknown flag given", 3) end
        names[place] = flag
    end
    return names
end

-- A function that is described by a table.
local function described(named)
    local new = { flags = {} }
    for name, value in pairs(named) do
        if name == "function_name" or name == "description" then
            if type(value) ~= "string" then
                error(name .. " argument given to redis.register_function must be a string", 3)
            end
            new[name] = value
        elseif name == "callback" then
            if type(value) ~= "function" then
                error("callback argument given to redis.register_function must be a function", 3)
            end
            new.callback = value
        elseif name == "flags" then
            new.flags = checked_flags(value)
        else
            error("unknown argument given to redis.register_function", 3)
        end
    end
    if not new.function_name then error("redis.register_function must get a function name argument", 3) end
    if not new.callback then error("redis.register_function must get a callback argument", 3) end
    return new
end

local function register_function(...)
    if not registered then
        error("redis.register_function can only be called on FUNCTION LOAD command", 2)
    end
    local count, first, second = select("#", ...), ...
    local new
    if count == 1 then
        if type(first) ~= "table" then
            error("calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).", 2)
        end
        new = described(first)
    elseif count == 2 then
        if type(first) ~= "string" then
            error("first argument to redis.register_function must be a string", 2)
        elseif type(second) ~= "function" then
            error("second argument to redis.register_function must be a function", 2)
        end
        new = { function_name = first, callback = second, flags = {} }
    else
        error("wrong number of arguments to redis.register_function", 2)
    end
    local name = new.function_name
    if not host.is_name(name) then
        error("Function and Library names can only contain letters, numbers, or underscores(_) and must be at least one character long", 2)
    elseif registered[name] then
        error("Function already exists in the library", 2)
    end
    registered[name] = new
end

local globals = {
    _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs,
    gcinfo = gcinfo, next = next, rawequal = rawequal, select = select, tonumber = tonumber,
    tostring = tostring, type = type,
}

function globals.unpack(list, first, last)
    if type(list) ~= "table" then return native.unpack(list) end
    -- Further arguments would take up the stack slots of the last results.
    if first == nil and last == nil and #list < 8000 then return unpack(list) end
    first, last = first and integer(first, 2, "unpack") or 1, last and integer(last, 3, "unpack") or #list
    if not (first <= last) then return end
    -- What is no number of C must not come there: it writes past its memory then (CVE-2025-46817).
    if not (last - first < 7997 and first > -1e9 and last < 1e9) then
        error("too many results to unpack", 2)
    end
    return unpack(list, first, last)
end

-- An error of this program is none of Lua's. What may do no more does not get over it.
local function settled(is_done, ...)
    host.go_on()
    if is_done then return is_done, ... end
    local reason = ...
    if type(reason) == "userdata" then reason = host.text_of(reason) end
    return is_done, reason
end

-- As in Redis, the error of a command is a table for `xpcall` and a text for `pcall`.
local function as_text(is_done, ...)
    if is_done then return is_done, ... end
    local reason = ...
    if type(reason) == "table" and type(reason.err) == "string" then reason = reason.err end
    return is_done, reason
end

function globals.pcall(run, ...)
    return as_text(settled(pcall(run, ...)))
end

-- Lua calls a handler that fails for its own failure, and so on.
local function handled(handle, is_done, ...)
    if is_done then return is_done, ... end
    local _, reason = globals.pcall(handle, (...))
    return is_done, reason
end

function globals.xpcall(run, handle)
    return handled(handle, settled(pcall(run)))
end

-- A script can neither stop the collector nor tune it for later scripts.
function globals.collectgarbage(option)
    if option == "count" then return collectgarbage("count") end
    if option == nil or option == "collect" or option == "step" then
        collectgarbage("collect")
        host.spend(LONG)
    end
    return option == "step" or 0
end

function globals.loadstring(text)
    local chunk, reason = host.compile(text)
    if not chunk then return nil, reason end
    return setfenv(chunk, globals._G)
end

function globals.load(read)
    local pieces = {}
    for piece in read do
        if piece == "" then break end
        pieces[#pieces + 1] = piece
    end
    return globals.loadstring(table.concat(pieces))
end

local resume = coroutine.resume
function coroutine.resume(...) return settled(resume(...)) end

local function refuse_change() error("Attempt to modify a readonly table", 2) end

-- The shared table behind each proxy, by the value that getmetatable returns for the proxy.
local shared_by_seal = {}

-- The metatable of a shared table's proxies. Its seal is a userdata, in which nothing can be stored.
local function way_to(shared)
    local seal = newproxy(true)
    local of_seal = getmetatable(seal)
    of_seal.__newindex, of_seal.__metatable = refuse_change, false
    shared_by_seal[seal] = shared
    return { __index = shared, __newindex = refuse_change, __metatable = seal }
end

native.pairs, native.rawget, native.rawset, native.setmetatable = pairs, rawget, rawset, setmetatable

function globals.pairs(list)
    local shared = shared_by_seal[getmetatable(list)]
    if not shared then return native.pairs(list) end
    return function(_, name) return next(shared, name) end, list, nil
end

function globals.rawget(list, name)
    return native.rawget(shared_by_seal[getmetatable(list)] or list, name)
end

function globals.rawset(list, name, value)
    if shared_by_seal[getmetatable(list)] then error("Attempt to modify a readonly table", 2) end
    return native.rawset(list, name, value)
end

function globals.setmetatable(list, ...)
    if shared_by_seal[getmetatable(list)] then error("Attempt to modify a readonly table", 2) end
    return native.setmetatable(list, ...)
end

setmetatable(globals, { __index = function(_, name) refuse_global(name, 2) end })

-- The table `redis` as a library sees it while it is evaluated.
local redis_of_libraries = setmetatable({ register_function = register_function }, {
    __index = function(_, name)
        if redis[name] == nil and registered and is_new_library then refuse_global(name, 2) end
        return redis[name]
    end,
})

local to_globals, to_redis_of_libraries = way_to(globals), way_to(redis_of_libraries)
local to_libraries = {
    bit = way_to(host.bit), cjson = way_to(host.cjson), cmsgpack = way_to(host.cmsgpack),
    coroutine = way_to(coroutine), math = way_to(math), os = way_to({ clock = host.clock }),
    redis = way_to(redis), string = way_to(string), struct = way_to(host.struct), table = way_to(table),
}

local names, proxies, next = {}, {}, next
to_libraries._G = to_globals
for name, way in pairs(to_libraries) do
    names[#names + 1], proxies[name] = name, setmetatable({}, way)
end

local function surroundings(call, keys, arguments)
    run_command, registered = call, nil
    for place = 1, must_check_proxies and #names or 0 do
        local name = names[place]
        if next(proxies[name]) ~= nil then proxies[name] = setmetatable({}, to_libraries[name]) end
        globals[name] = proxies[name]
    end
    must_check_proxies = false
    -- A library that fails leaves its own table here. `server` is Valkey's name for it.
    globals.redis, globals.server = proxies.redis, proxies.redis
    globals.KEYS, globals.ARGV = keys, arguments
    return globals._G
end

-- The script's innermost position when it raised its error, as "user_script:3".
local failed_at
local function locate(reason)
    for level = 3, 12 do
        local _, position = pcall(error, "", level)
        if position ~= "" and native.sub(position, 1, 5) == "user_" then
            failed_at = native.sub(position, 1, -3)
            break
        end
    end
    return reason
end

local function run(script)
    failed_at = nil
    local is_done, result = xpcall(script, locate)
    if not is_done then is_done, result = settled(is_done, result) end
    globals.KEYS, globals.ARGV = nil, nil
    return is_done, result, failed_at
end

-- A library is evaluated anew for each call, so that no function sees the state of an earlier call.
local function evaluate(library, is_new)
    local redis_of_functions = globals.redis
    registered, is_new_library, run_command = {}, is_new, nil
    globals.redis = setmetatable({}, to_redis_of_libraries)
    globals.server = globals.redis
    library()
    local functions = registered
    registered, globals.redis, globals.server = nil, redis_of_functions, redis_of_functions
    return functions
end

local function load_library(library, is_new) return settled(pcall(evaluate, library, is_new)) end

local function call_function(library, name, call, keys, arguments)
    return run(function()
        local found = evaluate(library, false)[name]
        run_command = call
        return found.callback(keys, arguments)
    end)
end

local function run_script(script, call, keys, arguments)
    return run(setfenv(script, surroundings(call, keys, arguments)))
end

return surroundings, run_script, load_library, call_function
