/* Returns a KV block to memory when an engine saves it although the disk has it.
 *
 * Such a put acts as a load from disk whose bytes come from the engine. The copy gets the disk
 * block's stamp, flags and expiry, so the key does not change: nothing is logged, replicated,
 * invalidated or synced. On a GPU, the two computations may differ in rounding. That is safe:
 *
 * 1. A read uses one object. Each object has a version of its own, which readers by shared memory
 *    and RDMA validate, and all others hold a reference. So no reader gets a mixture.
 * 2. The put and a racing load each commit under the store's lock, and only if the key is not in
 *    memory. The later one is discarded.
 * 3. A checksum belongs to a copy, not to a stamp. It is stored and sent with that copy's bytes.
 *    A holder that fetches another copy than its hot-copy lease describes just fetches it again.
 * 4. Anti-entropy fetches a large value in pieces by its stamp, but only from a backup. Only a
 *    primary loads blocks or accepts these puts, so a backup's copy cannot change meanwhile.
 * 5. Every change of a key invalidates its disk block, whatever is in memory (tier.c). */

#include "private.h"

bool is_recomputation_of(const struct p2pkv_block *block, uint32_t flags, uint64_t size) {
    uint32_t options = P2PKV_WRITE_ONCE | P2PKV_IF_ABSENT | P2PKV_SOFT_PIN | HARD | P2PKV_BATCH;
    return flags & P2PKV_RECOMPUTED && flags & P2PKV_WRITE_ONCE &&
           (flags & options) == block->flags && size == block->size;
}

bool p2pkv_commit_recomputed(Store *store, p2pkv_ref ref, const struct p2pkv_key *key,
                             p2pkv_ref parent, uint64_t now) {
    uint32_t id = id_of(store, ref, ALLOCATED, SEALED);
    struct record *record = &store->records[id];
    struct p2pkv_block block;
    if (!record->recomputed || !tier_find(store, key, &block, now) || table_find(store, key) ||
        !is_recomputation_of(&block, record->flags | P2PKV_RECOMPUTED, store->entries[id].size))
        return false;
    record->flags |= LOADED;
    commit_as_block(store, ref, &block, parent, now);
    store->tier.counts.recomputed++, store->tier.counts.recomputed_bytes += block.size;
    return true;
}
