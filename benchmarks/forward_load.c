/* The loopback backend and clients of forward.py. In Python, they would be slower than the proxies under test.
 *
 * usage: forward_load                               serve, and print the port
 *        forward_load PORT MODE CLIENTS BYTES SECS  print operations and seconds
 *
 * MODE is upload, download, echo or connect. One operation transfers BYTES bytes.
 */
#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { MAX_CLIENTS = 64, MAX_BYTES = 256 * 1024, HEADER_BYTES = 5 };
enum { UPLOAD = 'u', DOWNLOAD = 'd', CONNECT = 'c' };

static struct sockaddr_in address = {.sin_family = AF_INET};
static int listener, mode, size;
static double deadline;
static atomic_long operations;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int create_socket(void) {
    int fd = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    if (fd < 0 || setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on)) err(1, "socket");
    return fd;
}

static void *serve(void *unused) {
    char buffer[MAX_BYTES] = {0}, header[HEADER_BYTES];
    for (int fd; (fd = accept(listener, nullptr, nullptr)) >= 0; close(fd)) {
        if (recv(fd, header, HEADER_BYTES, MSG_PEEK | MSG_WAITALL) != HEADER_BYTES) continue;
        for (ssize_t count; (count = recv(fd, buffer, MAX_BYTES, 0)) > 0;) {
            if (header[4] == DOWNLOAD) while (send(fd, buffer, MAX_BYTES, MSG_NOSIGNAL) > 0) {}
            else if (header[4] != UPLOAD) send(fd, buffer, count, MSG_NOSIGNAL);
        }
    }
    err(1, "accept");
}

static void *run_client(void *unused) {
    char buffer[MAX_BYTES] = {0xe1, 0x17, 0x0d, 0xf1, mode}; /* The data channel's magic, then the mode. */
    do {
        int fd = create_socket();
        if (connect(fd, (struct sockaddr *)&address, sizeof address)) err(1, "connect");
        if (mode == DOWNLOAD) send(fd, buffer, HEADER_BYTES, 0);
        do {
            if (mode != DOWNLOAD && send(fd, buffer, size, MSG_NOSIGNAL) != size) err(1, "send");
            if (mode != UPLOAD && recv(fd, buffer, size, MSG_WAITALL) != size) errx(1, "incomplete response");
            operations++;
        } while (mode != CONNECT && now() < deadline);
        /* An upload is complete once the backend has read all of it and closed. */
        if (mode == UPLOAD && (shutdown(fd, SHUT_WR) || recv(fd, buffer, 1, 0))) err(1, "incomplete upload");
        close(fd);
    } while (now() < deadline);
    return nullptr;
}

static void run_threads(int count, void *(*function)(void *)) {
    pthread_t threads[count];
    for (int i = 0; i < count; i++)
        if (pthread_create(&threads[i], nullptr, function, nullptr)) errx(1, "cannot create a thread");
    for (int i = 0; i < count; i++) pthread_join(threads[i], nullptr);
}

int main(int argc, char **argv) {
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    if (argc == 1) {
        socklen_t length = sizeof address;
        listener = create_socket();
        if (bind(listener, (struct sockaddr *)&address, length) || listen(listener, 4096)) err(1, "listen");
        getsockname(listener, (struct sockaddr *)&address, &length);
        dprintf(STDOUT_FILENO, "%d\n", ntohs(address.sin_port));
        run_threads(2 * MAX_CLIENTS, serve);
    }
    if (argc != 6) errx(2, "usage: forward_load [PORT MODE CLIENTS BYTES SECS]");
    address.sin_port = htons(atoi(argv[1]));
    mode = argv[2][0];
    size = atoi(argv[4]);
    int clients = atoi(argv[3]);
    if (clients < 1 || clients > MAX_CLIENTS || size < HEADER_BYTES || size > MAX_BYTES)
        errx(2, "use 1 to %d clients and %d to %d bytes", MAX_CLIENTS, HEADER_BYTES, MAX_BYTES);
    double started = now();
    deadline = started + atof(argv[5]);
    run_threads(clients, run_client);
    printf("%ld %f\n", (long)operations, now() - started);
}
