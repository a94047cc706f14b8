/* A simulated GPU: the CUDA and NCCL functions that torch calls, for LD_PRELOAD.
 *
 * torch's own process groups, watchdog, flight recorder and GIL handling run unchanged on top of it.
 *
 * - Device memory is host memory. Kernels compute nothing.
 * - Collectives move no data until sim_enable_data is called. Sends and receives never do.
 * - Each stream is a thread with an ordered queue, so streams overlap. An event is a position in one of the queues.
 * - A graph is a list of operations. Only one can be captured at a time, and it has the operations of every stream.
 * - A communicator is a file of counters in the working directory, which the ranks must share.
 * - A collective never ends if the ranks disagree on its kind, size or type. Real NCCL may also corrupt data or crash.
 *
 * Definitions omit trailing parameters that they do not read, which the x86-64 calling convention allows.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <unistd.h>

enum { DEVICES = 8, MAX_RANKS = 16, QUEUE_DEPTH = 1024, GRAPH_SIZE = 64, POLL_MICROSECONDS = 2000, CHUNK_BYTES = 4096 };
enum { CUDA_NO_MEMORY = 2, CUDA_NOT_INITIALIZED = 3, CUDA_INVALID_DEVICE = 101, CUDA_ECC = 214, CUDA_NOT_READY = 600,
       CUDA_ILLEGAL_ADDRESS = 700, CUDA_ASSERT = 710, CUDA_LAUNCH_FAILURE = 719, CUDA_CAPTURE_INVALIDATED = 901 };
enum { CAPTURE_GLOBAL = 0 };
enum { NCCL_CUDA_ERROR = 1, NCCL_SYSTEM_ERROR = 2, NCCL_INVALID_ARGUMENT = 4, NCCL_INVALID_USAGE = 5,
       NCCL_REMOTE_ERROR = 6 };
enum { NCCL_SUM = 0, NCCL_MAX = 2 };
enum { NCCL_INT8, NCCL_UINT8, NCCL_INT32, NCCL_UINT32, NCCL_INT64, NCCL_UINT64, NCCL_FLOAT16, NCCL_FLOAT32, NCCL_FLOAT64,
       NCCL_BFLOAT16, NCCL_TYPES };
static const size_t TYPE_BYTES[NCCL_TYPES] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2};
#define MEMORY_BYTES (24UL << 30)
#define NO_OP(name) int name(void) { return 0; }

typedef struct { char path[128]; } UniqueId;

typedef struct {
    _Atomic long collectives[MAX_RANKS];          /* How many each rank has reached. */
    _Atomic long signatures[MAX_RANKS][2];        /* Of its last two collectives. A peer lags by at most one. */
    _Atomic long transfers[MAX_RANKS][MAX_RANKS]; /* Sends and receives, by rank and peer. */
    _Atomic int colors[MAX_RANKS];                /* The arguments of ncclCommSplit. */
    char gpus[MAX_RANKS][64];                     /* NCCL_HOSTID, if it is set, and the device. */
} Shared;

/* The part of a collective's input that one rank is showing to its peers. */
typedef char Chunk[CHUNK_BYTES];

typedef struct {
    UniqueId id;
    int rank, size, splits;
    _Atomic int is_aborted;
    _Atomic int captured; /* The number of its operations in graphs that have not been destroyed. */
    Shared *shared;
    Chunk *chunks; /* By rank. They follow the counters in the file, but only if collectives move data. */
} Comm;

typedef struct {
    enum { ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, BROADCAST } kind;
    const char *in;
    char *out;
    size_t count;
    int type, op, root;
} Collective;

typedef struct Stream Stream;
typedef struct { Stream *stream; long position; } Event;

typedef struct {
    enum { KERNEL, FAULT, WAIT, COLLECTIVE, TRANSFER } kind;
    Comm *comm;
    int peer, milliseconds, error;
    Event event;
    Collective collective;
} Operation;

struct Stream {
    Operation queue[QUEUE_DEPTH];
    _Atomic long enqueued, completed;
    pthread_mutex_t enqueue_lock;
    sem_t pending;
    Stream *next;
};

typedef struct { Operation operations[GRAPH_SIZE]; int size, is_invalid; } Graph;

static Stream default_stream;
static Stream *_Atomic streams = &default_stream;
static Graph *_Atomic capture;
static __thread int capture_mode = CAPTURE_GLOBAL;
static char nccl_reason[1024];
static _Atomic int is_driver_hung;
static _Atomic int cuda_error, nccl_error, initialized_pid;
/* CUDA and NCCL's proxy thread spin while they wait. By default, sleep instead, so that tests can share a few cores. */
static _Atomic int is_spinning;
static _Atomic int is_moving_data;
static __thread int current_device;

/* Record the first use of CUDA. Like the real driver, fail in a process that was forked after it. */
static int initialize(void) {
    if (!initialized_pid) {
        initialized_pid = getpid();
        const char *directory = getenv("SIMULATED_CUDA_MARKERS");
        char path[4096];
        if (directory) {
            snprintf(path, sizeof path, "%s/cuda-%d", directory, getpid());
            close(creat(path, 0600));
        }
    }
    return initialized_pid == getpid() ? 0 : CUDA_NOT_INITIALIZED;
}

/* The queues */

static void wait_for_peer(Comm *comm, _Atomic long *counter, long count) {
    while (is_spinning && *counter < count && !comm->is_aborted) sched_yield();
    while (*counter < count && !comm->is_aborted) usleep(POLL_MICROSECONDS);
}

static void barrier(Comm *comm) {
    long count = ++comm->shared->collectives[comm->rank];
    for (int rank = 0; rank < comm->size; rank++) wait_for_peer(comm, &comm->shared->collectives[rank], count);
}

/* Wait until every rank has reached the same collective. */
static void match_collective(Comm *comm, const Collective *call) {
    long signature = call->count << 16 | call->type << 8 | call->kind;
    int slot = comm->shared->collectives[comm->rank] % 2;
    comm->shared->signatures[comm->rank][slot] = signature;
    barrier(comm);
    for (int rank = 0; rank < comm->size; rank++) {
        while (is_spinning && comm->shared->signatures[rank][slot] != signature && !comm->is_aborted) sched_yield();
        while (comm->shared->signatures[rank][slot] != signature && !comm->is_aborted) usleep(POLL_MICROSECONDS);
    }
}

static double apply_op(int op, double left, double right) { return op == NCCL_MAX ? MAX(left, right) : left + right; }

static void reduce_into(void *total, const void *part, size_t bytes, const Collective *call) {
    for (size_t index = 0; index < bytes / TYPE_BYTES[call->type]; index++) {
        if (call->type == NCCL_FLOAT32) {
            float *value = (float *)total + index;
            *value = apply_op(call->op, *value, ((const float *)part)[index]);
        } else {
            int32_t *value = (int32_t *)total + index;
            *value = apply_op(call->op, *value, ((const int32_t *)part)[index]);
        }
    }
}

/* Compute a part of the output from the chunks of all ranks. */
static void combine_chunks(Comm *comm, const Collective *call, size_t offset, size_t bytes) {
    char *out = call->out + offset;
    if (call->kind == BROADCAST) {
        memcpy(out, comm->chunks[call->root], bytes);
    } else if (call->kind == ALL_GATHER) {
        size_t stride = call->count * TYPE_BYTES[call->type];
        for (int rank = 0; rank < comm->size; rank++) memcpy(out + rank * stride, comm->chunks[rank], bytes);
    } else {
        /* Every rank reduces in the same order, so all get the same rounding. */
        memcpy(out, comm->chunks[0], bytes);
        for (int rank = 1; rank < comm->size; rank++) reduce_into(out, comm->chunks[rank], bytes, call);
    }
}

static void move_data(Comm *comm, const Collective *call) {
    size_t total = call->count * TYPE_BYTES[call->type];
    int has_input = call->kind != BROADCAST || comm->rank == call->root;
    for (size_t offset = 0; offset < total && !comm->is_aborted; offset += CHUNK_BYTES) {
        size_t bytes = MIN(total - offset, CHUNK_BYTES);
        if (has_input) memcpy(comm->chunks[comm->rank], call->in + offset, bytes);
        barrier(comm);
        combine_chunks(comm, call, offset, bytes);
        barrier(comm); /* The next chunk overwrites this one. */
    }
}

static void run_collective(Comm *comm, const Collective *call) {
    match_collective(comm, call);
    if (comm->chunks) move_data(comm, call);
}

static void transfer(Comm *comm, int peer) {
    long count = ++comm->shared->transfers[comm->rank][peer];
    wait_for_peer(comm, &comm->shared->transfers[peer][comm->rank], count);
}

/* The default stream has three handles, which are 0 to 2. */
static Stream *resolve(Stream *handle) { return (uintptr_t)handle <= 2 ? &default_stream : handle; }
static Event get_end(Stream *handle) { return (Event){resolve(handle), resolve(handle)->enqueued}; }
static int has_passed(Event event) { return !event.stream || event.stream->completed >= event.position; }

static void *run_stream(void *argument) {
    for (Stream *stream = argument;; stream->completed++) {
        while (sem_wait(&stream->pending)) continue;
        Operation next = stream->queue[stream->completed % QUEUE_DEPTH];
        switch (next.kind) {
        case KERNEL: nanosleep(&(struct timespec){next.milliseconds / 1000, next.milliseconds % 1000 * 1000000L}, nullptr); break;
        case FAULT: cuda_error = next.error; break;
        case WAIT: while (!has_passed(next.event)) usleep(POLL_MICROSECONDS); break;
        case COLLECTIVE: run_collective(next.comm, &next.collective); break;
        case TRANSFER: transfer(next.comm, next.peer); break;
        }
    }
    return nullptr;
}

static int synchronize(Event event) {
    while (is_spinning && !has_passed(event) && !cuda_error) continue;
    while (!has_passed(event) && !cuda_error) usleep(POLL_MICROSECONDS);
    return initialize() ?: cuda_error;
}

static int synchronize_device(void) {
    int error = 0;
    for (Stream *stream = streams; stream; stream = stream->next) error = synchronize(get_end(stream));
    return error;
}

static int add_to_graph(Graph *graph, Operation operation) {
    if (graph->size == GRAPH_SIZE) return CUDA_NO_MEMORY;
    graph->operations[graph->size++] = operation;
    if (operation.comm) operation.comm->captured++;
    return 0;
}

/* Block only if the queue is full. Both the main thread and autograd's call this. */
static int enqueue(Stream *handle, Operation operation) {
    if (capture) return add_to_graph(capture, operation);

    Stream *stream = resolve(handle);
    pthread_t thread;
    pthread_mutex_lock(&stream->enqueue_lock);
    if (!stream->enqueued) {
        sem_init(&stream->pending, 0, 0);
        pthread_create(&thread, nullptr, run_stream, stream);
    }
    synchronize((Event){stream, stream->enqueued - QUEUE_DEPTH + 1});
    stream->queue[stream->enqueued % QUEUE_DEPTH] = operation;
    stream->enqueued++;
    sem_post(&stream->pending);
    pthread_mutex_unlock(&stream->enqueue_lock);
    return 0;
}

/* Controls, wrapped by simulated_device.py */

void sim_enqueue_kernel(int milliseconds) { enqueue(nullptr, (Operation){KERNEL, .milliseconds = milliseconds}); }
void sim_enqueue_fault(int code) { enqueue(nullptr, (Operation){FAULT, .error = code}); }
void sim_set_cuda_error(int code) { cuda_error = code; }
void sim_hang_driver(void) { is_driver_hung = 1; }
void sim_enable_spinning(void) { is_spinning = 1; }
void sim_enable_data(void) { is_moving_data = 1; }
int sim_is_initialized(void) { return initialized_pid != 0; }

void sim_set_nccl_error(int code, const char *reason) {
    snprintf(nccl_reason, sizeof nccl_reason, "%s", reason);
    nccl_error = code;
}

/* CUDA: the driver and devices */

static NO_OP(succeed)
int cuInit(void) { return initialize(); }
int cuCtxGetCurrent(void **context) { *context = &default_stream; return 0; }
int cuDevicePrimaryCtxGetState(int device, void *flags, int *is_active) { *is_active = 1; return 0; }
int cudaDriverGetVersion(int *version) { *version = 13000; return 0; }
int cudaRuntimeGetVersion(int *version) { return cudaDriverGetVersion(version); }
int cudaDeviceGetAttribute(int *value) { *value = 0; return initialize(); }
int cudaGetDevice(int *device) { *device = current_device; return initialize(); }

int cudaGetDeviceCount(int *count) {
    const char *configured = getenv("SIMULATED_CUDA_DEVICES");
    *count = configured ? atoi(configured) : DEVICES;
    return initialize();
}

int cudaSetDevice(int device) {
    int count, error = cudaGetDeviceCount(&count);
    if (device >= count) return CUDA_INVALID_DEVICE;
    current_device = device;
    return error;
}

int cudaGetDriverEntryPointByVersion(const char *name, void **function, int version, long flags, int *status) {
    *function = dlsym(RTLD_DEFAULT, name) ?: (void *)succeed;
    if (status) *status = 0;
    return 0;
}

int cudaGetDeviceProperties(int *fields) {
    /* Indexes into cudaDeviceProp as an array of int. Any positive value will do for the limits. */
    enum { FIRST_LIMIT = 72, WARP_SIZE = 77, MAJOR = 90, MINOR = 91, END_OF_LIMITS = 170 };
    strcpy((char *)fields, "Simulated");
    for (int index = FIRST_LIMIT; index < END_OF_LIMITS; index++) fields[index] = 1024;
    fields[WARP_SIZE] = 32;
    fields[MAJOR] = 9;
    fields[MINOR] = 0;
    return initialize();
}
int cudaGetDeviceProperties_v2(int *fields) { return cudaGetDeviceProperties(fields); }

/* CUDA: memory */

int cudaMalloc(void **memory, size_t size) {
    *memory = size > MEMORY_BYTES ? nullptr : aligned_alloc(512, size);
    return initialize() ?: *memory ? 0 : CUDA_NO_MEMORY;
}
int cudaHostAlloc(void **memory, size_t size) { *memory = calloc(size, 1); return initialize(); }
int cudaFree(void) { return synchronize_device(); }
int cudaMemGetInfo(size_t *available, size_t *total) { *available = *total = MEMORY_BYTES; return initialize(); }
int cudaMemcpyAsync(void *to, void *from, size_t size, int kind, Stream *stream) {
    if (is_moving_data) synchronize(get_end(stream)); /* A queued collective may still use this memory. */
    memmove(to, from, size);
    return cuda_error;
}
NO_OP(cudaFreeHost)
NO_OP(cudaMemsetAsync)
NO_OP(cudaPointerGetAttributes)

/* CUDA: kernels, streams and events */

NO_OP(cudaLaunchKernel)
NO_OP(cudaLaunchKernelExC)
NO_OP(__cudaLaunchKernel)
NO_OP(__cudaGetKernel)
NO_OP(__cudaPushCallConfiguration)
NO_OP(__cudaPopCallConfiguration)

int cudaDeviceGetStreamPriorityRange(int *low, int *high) { *low = 0; *high = -3; return 0; }
int cudaStreamSynchronize(Stream *stream) { return synchronize(get_end(stream)); }
int cudaDeviceSynchronize(void) { return synchronize_device(); }
NO_OP(cudaStreamDestroy)

int cudaStreamCreateWithPriority(Stream **handle) {
    Stream *stream = *handle = calloc(1, sizeof(Stream));
    stream->next = streams;
    while (!atomic_compare_exchange_weak(&streams, &stream->next, stream)) continue;
    return initialize();
}

int cudaStreamWaitEvent(Stream *stream, Event *event) {
    return capture || has_passed(*event) ? 0 : enqueue(stream, (Operation){WAIT, .event = *event});
}

int cudaEventCreateWithFlags(Event **event) { *event = calloc(1, sizeof(Event)); return initialize(); }
int cudaEventRecord(Event *event, Stream *stream) { *event = get_end(stream); return 0; }
int cudaEventRecordWithFlags(Event *event, Stream *stream) { return cudaEventRecord(event, stream); }
int cudaEventSynchronize(Event *event) { return synchronize(*event); }
int cudaEventElapsedTime(float *milliseconds) { *milliseconds = 1; return 0; }
NO_OP(cudaEventDestroy)

int cudaEventQuery(Event *event) {
    while (is_driver_hung) sleep(1);
    Graph *graph = capture;
    if (graph && capture_mode == CAPTURE_GLOBAL) graph->is_invalid = 1;
    return cuda_error ?: has_passed(*event) ? 0 : CUDA_NOT_READY;
}

/* CUDA: graphs */

int cudaStreamBeginCapture(void) { capture = calloc(1, sizeof(Graph)); return 0; }
int cudaStreamIsCapturing(void *stream, int *status) { *status = capture != nullptr; return 0; }

int cudaStreamGetCaptureInfo(void *stream, int *status, uintptr_t *id, Graph **graph) {
    if (id) *id = (uintptr_t)capture;
    if (graph) *graph = capture;
    return cudaStreamIsCapturing(stream, status);
}
int cudaStreamGetCaptureInfo_v2(void *stream, int *status, uintptr_t *id, Graph **graph) {
    return cudaStreamGetCaptureInfo(stream, status, id, graph);
}

int cudaStreamEndCapture(void *stream, Graph **graph) {
    *graph = capture;
    capture = nullptr;
    return (*graph)->is_invalid ? CUDA_CAPTURE_INVALIDATED : 0;
}

int cudaThreadExchangeStreamCaptureMode(int *mode) {
    int previous = capture_mode;
    capture_mode = *mode;
    *mode = previous;
    return 0;
}

int cudaGraphGetNodes(Graph *graph, void *nodes, size_t *count) { *count = graph->size; return 0; }
int cudaGraphInstantiateWithFlags(Graph **executable, Graph *graph) { *executable = graph; return 0; }
NO_OP(cudaGraphDestroy)
NO_OP(cudaUserObjectCreate)
NO_OP(cudaGraphRetainUserObject)

int cudaGraphExecDestroy(Graph *graph) {
    for (int index = 0; index < graph->size; index++) {
        if (graph->operations[index].comm) graph->operations[index].comm->captured--;
    }
    return 0;
}

int cudaGraphLaunch(Graph *graph, Stream *stream) {
    for (int index = 0; index < graph->size; index++) enqueue(stream, graph->operations[index]);
    return 0;
}

/* Errors */

int cudaGetLastError(void) { return cuda_error; }
const char *cudaGetErrorName(int code) { return code == CUDA_ECC ? "cudaErrorECCUncorrectable" : "cudaErrorUnknown"; }

const char *cudaGetErrorString(int code) {
    switch (code) {
    case CUDA_NO_MEMORY: return "out of memory";
    case CUDA_NOT_INITIALIZED: return "initialization error";
    case CUDA_INVALID_DEVICE: return "invalid device ordinal";
    case CUDA_ECC: return "uncorrectable ECC error encountered";
    case CUDA_ILLEGAL_ADDRESS: return "an illegal memory access was encountered";
    case CUDA_ASSERT: return "device-side assert triggered";
    case CUDA_LAUNCH_FAILURE: return "unspecified launch failure";
    case CUDA_CAPTURE_INVALIDATED: return "operation failed due to a previous error during capture";
    default: return "unknown error";
    }
}

int ncclCommGetAsyncError(Comm *comm, int *error) { *error = nccl_error; return 0; }
const char *ncclGetLastError(void) { return nccl_reason; }

const char *ncclGetErrorString(int code) {
    switch (code) {
    case NCCL_CUDA_ERROR: return "unhandled cuda error (run with NCCL_DEBUG=INFO for details)";
    case NCCL_INVALID_USAGE: return "invalid usage (run with NCCL_DEBUG=WARN for details)";
    case NCCL_REMOTE_ERROR: return "remote process exited or there was a network error";
    default: return "unhandled system error (run with NCCL_DEBUG=INFO for details)";
    }
}

/* NCCL: communicators */

int ncclGetVersion(int *version) { *version = 23007; return 0; }

int ncclGetUniqueId(UniqueId *id) {
    static _Atomic int serial;
    snprintf(id->path, sizeof id->path, "comm-%d-%d", getpid(), serial++);
    return 0;
}

/* Without NCCL_HOSTID, each rank may stand for a host of its own. */
static int check_gpus(Comm *comm) {
    const char *own = comm->shared->gpus[comm->rank];
    for (int rank = 0; rank < comm->size; rank++) {
        if (rank == comm->rank || !*own || strcmp(own, comm->shared->gpus[rank])) continue;
        const char *format = "Duplicate GPU detected : rank %d and rank %d both on CUDA device %x";
        snprintf(nccl_reason, sizeof nccl_reason, format, comm->rank, rank, current_device);
        return NCCL_INVALID_USAGE;
    }
    return 0;
}

int ncclCommInitRank(Comm **comm, int size, UniqueId id, int rank) {
    if (size > MAX_RANKS) return NCCL_INVALID_ARGUMENT;
    int file = open(id.path, O_RDWR | O_CREAT, 0600);
    Shared *shared = MAP_FAILED;
    size_t bytes = sizeof(Shared) + (is_moving_data ? size * sizeof(Chunk) : 0);
    if (!ftruncate(file, bytes)) shared = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (shared == MAP_FAILED) return NCCL_SYSTEM_ERROR;
    *comm = malloc(sizeof(Comm));
    **comm = (Comm){.id = id, .rank = rank, .size = size, .shared = shared};
    if (is_moving_data) (*comm)->chunks = (Chunk *)(shared + 1);
    const char *host = getenv("NCCL_HOSTID");
    if (host) snprintf(shared->gpus[rank], sizeof shared->gpus[rank], "%d %s", current_device, host);
    barrier(*comm);
    return check_gpus(*comm);
}
int ncclCommInitRankConfig(Comm **comm, int size, UniqueId id, int rank) { return ncclCommInitRank(comm, size, id, rank); }

/* Ranks keep the parent's order, whatever the key. A negative color joins no communicator. */
int ncclCommSplit(Comm *parent, int color, int key, Comm **comm) {
    int size = 0, rank = 0;
    UniqueId id;
    synchronize_device();
    parent->shared->colors[parent->rank] = color;
    barrier(parent);
    for (int other = 0; other < parent->size; other++) {
        if (parent->shared->colors[other] != color) continue;
        size++;
        rank += other < parent->rank;
    }
    barrier(parent); /* The next split overwrites the colors. */
    snprintf(id.path, sizeof id.path, "%.90s-%d-%d", parent->id.path, parent->splits++, color);
    *comm = nullptr;
    return color < 0 ? 0 : ncclCommInitRank(comm, size, id, rank);
}

int ncclCommCount(Comm *comm, int *size) { *size = comm->size; return 0; }
int ncclCommUserRank(Comm *comm, int *rank) { *rank = comm->rank; return 0; }
int ncclCommAbort(Comm *comm) { comm->is_aborted = 1; return 0; }
int ncclCommFinalize(void) { return synchronize_device(); }
int ncclCommDestroy(Comm *comm) { while (comm->captured) usleep(POLL_MICROSECONDS); return 0; }
NO_OP(ncclCommRegister)
NO_OP(ncclCommDeregister)

/* NCCL: operations. Grouped ones run in order too. */

NO_OP(ncclGroupStart)
NO_OP(ncclGroupEnd)

/* Only what DDP, Trainer and --auto-resume need is implemented. */
static int can_move_data(const Collective *call) {
    if (call->kind == ALL_GATHER || call->kind == BROADCAST) return call->type < NCCL_TYPES;
    int is_known_type = call->type == NCCL_INT32 || call->type == NCCL_FLOAT32;
    int is_known_op = call->op == NCCL_SUM || call->op == NCCL_MAX;
    return call->kind == ALL_REDUCE && is_known_type && is_known_op;
}

static int collective(Comm *comm, Stream *stream, Collective call) {
    if (comm->chunks && !can_move_data(&call)) return NCCL_INVALID_ARGUMENT;
    return enqueue(stream, (Operation){COLLECTIVE, comm, .collective = call});
}
int ncclAllReduce(void *in, void *out, size_t count, int type, int op, Comm *comm, Stream *stream) {
    return collective(comm, stream, (Collective){ALL_REDUCE, in, out, count, type, op});
}
int ncclReduceScatter(void *in, void *out, size_t count, int type, int op, Comm *comm, Stream *stream) {
    return collective(comm, stream, (Collective){REDUCE_SCATTER, in, out, count, type, op});
}
int ncclAllGather(void *in, void *out, size_t count, int type, Comm *comm, Stream *stream) {
    return collective(comm, stream, (Collective){ALL_GATHER, in, out, count, type});
}
int ncclBroadcast(void *in, void *out, size_t count, int type, int root, Comm *comm, Stream *stream) {
    return collective(comm, stream, (Collective){BROADCAST, in, out, count, type, .root = root});
}
int ncclBcast(void *data, size_t count, int type, int root, Comm *comm, Stream *stream) {
    return ncclBroadcast(data, data, count, type, root, comm, stream);
}
int ncclSend(void *data, size_t count, int type, int peer, Comm *comm, Stream *stream) {
    return enqueue(stream, (Operation){TRANSFER, comm, peer});
}
int ncclRecv(void *data, size_t count, int type, int peer, Comm *comm, Stream *stream) {
    return ncclSend(data, count, type, peer, comm, stream);
}
