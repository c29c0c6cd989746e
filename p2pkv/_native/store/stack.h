#ifndef P2PKV_STACK_H
#define P2PKV_STACK_H

/*
 * Sampled keys in the order of their last use, and how many bytes were used since each.
 *
 * Slots are filled from 1 on, and closed up when they run out. A Fenwick tree sums their weights.
 * All zero is an empty stack.
 */

#include <stdint.h>

enum { STACK_SLOTS = 1 << 15 };

struct sample {
    uint32_t hash;
    uint16_t bucket, next; /* in its chain */
    uint32_t batch;        /* the same for neighbours that were used together */
    uint32_t expires_s;    /* 0: never */
    float length;          /* of its extent; 0: the slot is empty */
    float scale;           /* it stands for so many keys */
};

struct stack {
    uint32_t count, passed, top; /* samples lie behind the slot `passed`, up to `top` */
    double weight;
    uint16_t chains[STACK_SLOTS];
    struct sample samples[STACK_SLOTS + 1];
    double sums[STACK_SLOTS + 1];
};

/* Its slot, or 0. */
uint32_t stack_find(struct stack *stack, const struct sample *like);
/* The least memory in which LRU would have kept it, if a batch loses its tail first. */
double stack_distance(const struct stack *stack, uint32_t slot);
void stack_remove(struct stack *stack, uint32_t slot);
/* `top` must be below STACK_SLOTS. Forgets what lies more than `depth` bytes deep. */
void stack_push(struct stack *stack, struct sample sample, double depth);
/* Closes up. Only hashes from `from` on stay, and each stands for at least `scale` keys. */
void stack_thin(struct stack *stack, uint64_t from, float scale);

#endif
