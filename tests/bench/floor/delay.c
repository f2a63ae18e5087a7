/*
 * A slow network, for kernels without netem: forwards bytes, and holds those for the server back for 1 ms.
 * For measurements only.
 *
 *   delay PORT SERVER_PORT [FILE]
 *
 * FILE has two 64-bit integers of this machine: the number of round trips, and the length of their longest sequence.
 * Round trips that overlap count once in a sequence, and those of checks not at all. Several relays can share the file.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdatomic.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#include "floor.h"

enum { MOST = 65536, DELAY_NS = 1000000 };

/* Part of the startup packet of a connection for checks. */
static const char CHECKS[] = "\0database\0postgres";

/* Bytes on their way to a server. Without bytes: the end of the connection. */
struct packet {
    struct packet *next;
    long long due;
    int server;
    ssize_t length;
    char bytes[];
};

static struct packet *first, *last;
static int epoll, peer[MOST], is_client[MOST], owes_answer[MOST], is_check[MOST];
static struct { _Atomic long long all, in_sequence; } unshared, *round_trips = &unshared;
/* For each server connection, the length of the sequence when its request was sent. */
static long long sent_after[MOST];

static long long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1000000000LL + time.tv_nsec;
}

static void watch(int fd) {
    struct epoll_event event = {.events = EPOLLIN, .data.fd = fd};
    need(epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event) == 0, "epoll_ctl");
}

static void accept_client(int listener, const char *port) {
    int client = accept(listener, 0, 0), server = tcp(port, 0);
    need(client >= 0 && client < MOST && server < MOST, "accept");
    no_delay(client);
    peer[client] = server;
    peer[server] = client;
    is_client[client] = 1;
    is_client[server] = is_check[server] = 0;
    watch(client);
    watch(server);
}

static void hold_back(int server, const char *bytes, ssize_t length) {
    struct packet *packet = malloc(sizeof *packet + length);
    need(packet != NULL, "malloc");
    *packet = (struct packet){.due = now() + DELAY_NS, .server = server, .length = length};
    memcpy(packet->bytes, bytes, length);
    *(first ? &last->next : &first) = packet;
    last = packet;
}

static void receive(int from) {
    static char buffer[65536];
    ssize_t length = recv(from, buffer, sizeof buffer, 0);
    if (length <= 0) {
        length = 0;
        epoll_ctl(epoll, EPOLL_CTL_DEL, from, NULL);
    }
    if (is_client[from]) {
        owes_answer[peer[from]] = length > 0;
        sent_after[peer[from]] = round_trips->in_sequence;
        is_check[peer[from]] |= buffer[0] == 0 && memmem(buffer, length, CHECKS, sizeof CHECKS);
    } else if (owes_answer[from]) {
        round_trips->all++;
        if (!is_check[from])
            atomic_compare_exchange_strong(&round_trips->in_sequence, &sent_after[from], sent_after[from] + 1);
        owes_answer[from] = 0;
    }
    if (is_client[from])
        hold_back(peer[from], buffer, length);
    else if (length > 0)
        send(peer[from], buffer, length, MSG_NOSIGNAL);
    else
        shutdown(peer[from], SHUT_RDWR);
}

static void send_first(void) {
    struct packet *packet = first;
    if (packet->length > 0) {
        send(packet->server, packet->bytes, packet->length, MSG_NOSIGNAL);
    } else {
        close(peer[packet->server]);
        close(packet->server);
    }
    first = packet->next;
    free(packet);
}

int main(int count, char **words) {
    if (count != 3 && count != 4) {
        fprintf(stderr, "usage: delay PORT SERVER_PORT [FILE]\n");
        return 2;
    }
    if (count == 4) {
        int file = open(words[3], O_RDWR | O_CREAT, 0600);
        need(file >= 0 && ftruncate(file, sizeof *round_trips) == 0, words[3]);
        round_trips = mmap(NULL, sizeof *round_trips, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        need(round_trips != MAP_FAILED, "mmap");
    }
    prctl(PR_SET_TIMERSLACK, 1000);
    int listener = tcp(words[1], 1);
    epoll = epoll_create1(0);
    watch(listener);
    for (;;) {
        struct epoll_event events[256];
        struct timespec left = {0};
        while (first && (left.tv_nsec = first->due - now()) <= 0)
            send_first();
        int ready = epoll_pwait2(epoll, events, 256, first ? &left : NULL, NULL);
        for (int i = 0; i < ready; i++) {
            if (events[i].data.fd == listener)
                accept_client(listener, words[2]);
            else
                receive(events[i].data.fd);
        }
    }
}
