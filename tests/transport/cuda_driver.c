/* A stand-in for NVIDIA's driver, with one GPU, below the real CUDA module of UCX. The GPU's memory
 * is an array in host memory. Tests link it with stubs of the other functions, which fail. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

enum { OK = 0, INVALID_VALUE = 1, NOT_INITIALIZED = 3 };
enum { CONTEXT = 1, MEMORY_TYPE = 2, IS_MANAGED = 8, DEVICE_ORDINAL = 9 };

char device_memory[1 << 20];
static int is_initialized;
static void *const the_context = &is_initialized;

int cuInit(unsigned flags) {
    is_initialized = 1;
    return OK;
}

#define RETURNING(value) { return *out = (value), is_initialized ? OK : NOT_INITIALIZED; }
#define NOTHING { return OK; }

int cuDeviceGetCount(int *out) RETURNING(1)
int cuDeviceGet(int *out, int number) RETURNING(0)
int cuDeviceGetAttribute(int *out, int attribute, int device) RETURNING(0)
int cuCtxGetDevice(int *out) RETURNING(0)
int cuCtxGetCurrent(void **out) RETURNING(the_context)
int cuCtxGetId(void *context, unsigned long long *out) RETURNING(1)
int cuDevicePrimaryCtxRetain(void **out, int device) RETURNING(the_context)
int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *out) RETURNING(1)
int cuDeviceTotalMem_v2(size_t *out, int device) RETURNING(sizeof device_memory)
int cuStreamCreate(void **out, unsigned flags) RETURNING(the_context)
int cuEventCreate(void **out, unsigned flags) RETURNING(the_context)
int cuGetErrorString(int error, const char **out) RETURNING("the stand-in cannot do that")
int cuDevicePrimaryCtxRelease_v2(void) NOTHING
int cuCtxPushCurrent_v2(void) NOTHING
int cuCtxPopCurrent_v2(void) NOTHING
int cuPointerSetAttribute(void) NOTHING
int cuMemHostRegister_v2(void) NOTHING
int cuMemHostUnregister(void) NOTHING
int cuStreamSynchronize(void) NOTHING
int cuStreamDestroy_v2(void) NOTHING
int cuEventRecord(void) NOTHING
int cuEventQuery(void) NOTHING
int cuEventDestroy_v2(void) NOTHING

static int is_on_device(uintptr_t address) {
    return address - (uintptr_t)device_memory < sizeof device_memory;
}

int cuPointerGetAttribute(void *out, int attribute, uintptr_t address) {
    if (attribute == CONTEXT)
        *(void **)out = the_context;
    else if (attribute == MEMORY_TYPE)
        *(int *)out = is_on_device(address) ? 2 : 0;
    else if (attribute == IS_MANAGED || attribute == DEVICE_ORDINAL)
        *(int *)out = 0;
    return OK;
}

int cuPointerGetAttributes(unsigned count, const int *attributes, void **out, uintptr_t address) {
    for (unsigned i = 0; i < count; i++)
        cuPointerGetAttribute(out[i], attributes[i], address);
    return OK;
}

int cuMemGetAddressRange_v2(char **start, size_t *size, uintptr_t address) {
    *start = device_memory, *size = sizeof device_memory;
    return is_on_device(address) ? OK : INVALID_VALUE;
}

int cuMemcpyAsync(void *to, const void *from, size_t size, void *stream) {
    memcpy(to, from, size);
    return OK;
}
