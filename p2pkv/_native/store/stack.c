/* Implements an LRU stack with distances in bytes. stack.h explains how it works. */

#include "stack.h"

#include <string.h>

static double weight_of(const struct sample *sample) {
    return (double)sample->length * sample->scale;
}

static void add_weight(struct stack *stack, uint32_t slot, double weight) {
    stack->weight += weight;
    for (; slot <= STACK_SLOTS; slot += slot & -slot)
        stack->sums[slot] += weight;
}

/* Returns the link that leads to a sampled key's slot in the LRU stack, or the empty link at the
 * end of its hash chain. */
static uint16_t *link_to(struct stack *stack, const struct sample *like) {
    uint16_t *link = &stack->chains[(like->hash + like->bucket) % STACK_SLOTS];
    while (*link && (stack->samples[*link].hash != like->hash ||
                     stack->samples[*link].bucket != like->bucket))
        link = &stack->samples[*link].next;
    return link;
}

static void append(struct stack *stack, struct sample sample) {
    sample.next = 0;
    *link_to(stack, &sample) = (uint16_t)++stack->top;
    stack->samples[stack->top] = sample;
    stack->count++;
    add_weight(stack, stack->top, weight_of(&sample));
}

uint32_t stack_find(struct stack *stack, const struct sample *like) {
    return *link_to(stack, like);
}

static uint32_t last_of_batch(const struct stack *stack, uint32_t slot) {
    uint32_t batch = stack->samples[slot].batch;
    for (uint32_t leap = 1; leap > 0;)
        if (slot + leap <= stack->top && stack->samples[slot + leap].batch == batch)
            slot += leap, leap *= 2;
        else
            leap /= 2;
    return slot;
}

double stack_distance(const struct stack *stack, uint32_t slot) {
    double distance = stack->weight + stack->samples[slot].length;
    for (slot = last_of_batch(stack, slot); slot > 0; slot &= slot - 1)
        distance -= stack->sums[slot];
    return distance;
}

void stack_remove(struct stack *stack, uint32_t slot) {
    struct sample *sample = &stack->samples[slot];
    if (!sample->length)
        return;
    *link_to(stack, sample) = sample->next;
    add_weight(stack, slot, -weight_of(sample));
    sample->length = 0;
    stack->count--;
}

void stack_push(struct stack *stack, struct sample sample, double depth) {
    append(stack, sample);
    while (stack->count && stack->weight - weight_of(&stack->samples[stack->passed + 1]) > depth)
        stack_remove(stack, ++stack->passed);
}

void stack_thin(struct stack *stack, uint64_t from, float scale) {
    uint32_t first = stack->passed + 1, last = stack->top;
    stack->weight = stack->count = stack->passed = stack->top = 0;
    memset(stack->chains, 0, sizeof stack->chains);
    memset(stack->sums, 0, sizeof stack->sums);
    for (uint32_t slot = first; slot <= last; slot++) {
        struct sample sample = stack->samples[slot];
        sample.scale = sample.scale > scale ? sample.scale : scale;
        if (sample.length && sample.hash >= from)
            append(stack, sample);
    }
}
