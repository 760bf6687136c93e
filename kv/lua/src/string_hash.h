/* Makes Lua hash every byte of a string.
 *
 * Lua keeps all strings in one hash table, and samples fewer than 32 bytes of each. Records that
 * only differ in an id then share a bucket, and creating them takes quadratic time.
 *
 * `build.rs` has every file of Lua include this one. In `lstring.c`, it renames the function that
 * interns a string, and puts ours in its place.
 */
#ifdef lstring_c

#include <stdint.h>

/* `lstring.h` needs these, and `lua.h` only declares them after it has included this file. */
typedef LUA_NUMBER lua_Number;
struct lua_Debug;
typedef void (*lua_Hook)(lua_State *, struct lua_Debug *);

#include "lstring.h"

/* Both are defined in `lstring.c`. The first adds a string that the table doesn't have. */
static TString *newlstr(lua_State *, const char *, size_t, unsigned int);
static TString *intern_sampled(lua_State *, const char *, size_t);

enum { BLOCK_BYTES = 32 };

static uint64_t mix(uint64_t bits) {
    bits *= UINT64_C(0x9e3779b97f4a7c15);
    return bits ^ (bits >> 29);
}

static uint64_t word_at(const char *bytes) {
    uint64_t word;
    memcpy(&word, bytes, sizeof word);
    return word;
}

/* Hashes at least one block. A loop that appends to a string hashes all of it each time, so this
 * works on four independent words at once. */
static unsigned int hash_blocks(const char *bytes, size_t len) {
    uint64_t a = len, b = 1, c = 2, d = 3;
    for (size_t at = 0; at < len; at += BLOCK_BYTES) {
        /* The last block may overlap the one before it. */
        const char *block = bytes + (len - at < BLOCK_BYTES ? len - BLOCK_BYTES : at);
        a = mix(a ^ word_at(block));
        b = mix(b ^ word_at(block + 8));
        c = mix(c ^ word_at(block + 16));
        d = mix(d ^ word_at(block + 24));
    }
    return (unsigned int)(mix(mix(mix(mix(a) + b) + c) + d) >> 32);
}

TString *luaS_newlstr(lua_State *state, const char *bytes, size_t len) {
    /* Lua skips no byte of these. Keeping its hash keeps the order of `pairs` as it is in Redis. */
    if (len < BLOCK_BYTES) return intern_sampled(state, bytes, len);

    global_State *global = G(state);
    unsigned int hash = hash_blocks(bytes, len);
    GCObject *entry = global->strt.hash[lmod(hash, global->strt.size)];
    for (; entry; entry = entry->gch.next) {
        TString *known = &entry->ts;
        if (known->tsv.hash != hash || known->tsv.len != len) continue;
        if (memcmp(getstr(known), bytes, len) != 0) continue;

        /* The collector may have found it unreachable, and must not free it now. */
        if (isdead(global, entry)) changewhite(entry);
        return known;
    }
    return newlstr(state, bytes, len, hash);
}

#define luaS_newlstr intern_sampled

#endif
