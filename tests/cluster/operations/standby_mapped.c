// Keeps a number in a mapped file that it never syncs. Prints the stored number, then stores each number
// from its input and prints the time in milliseconds.
#include <fcntl.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <unistd.h>

// Large enough to be copied by pages.
#define SIZE (256 * 1024)

int main(int argc, char **argv) {
    int file = open(argv[argc - 1], O_RDWR | O_CREAT, 0644);
    if (file < 0 || ftruncate(file, SIZE) != 0) return 1;
    volatile long *stored = mmap(NULL, SIZE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (stored == MAP_FAILED) return 1;

    setlinebuf(stdout);
    printf("%ld\n", *stored);
    for (long number; scanf("%ld", &number) == 1;) {
        *stored = number;
        struct timeval now;
        gettimeofday(&now, NULL);
        printf("%ld\n", now.tv_sec * 1000 + now.tv_usec / 1000);
    }
    return 0;
}
