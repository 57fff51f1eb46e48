// Runs PROGRAM, with the same arguments and process id, on a wall clock that is SHIFT_S seconds ahead.
//
// nodectl is linked statically, so no library can be preloaded. A child process instead traces it, and redirects
// `clock_gettime` in its vDSO after every `exec`: a node executes itself again at its start. The programs that it starts
// get the same clock, or its proxy would find its certificates expired. Their own children, such as containers, have
// the machine's clock after an `exec`. For amd64.

#include <dlfcn.h>
#include <elf.h>
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/ptrace.h>
#include <sys/wait.h>
#include <unistd.h>

static int open_proc(pid_t pid, const char *name, int flags) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/%s", pid, name);
    int file = open(path, flags);
    if (file < 0) err(1, "could not open %s", path);
    return file;
}

static uintptr_t vdso_address(pid_t pid) {
    int auxv = open_proc(pid, "auxv", O_RDONLY);
    Elf64_auxv_t entry;
    while (read(auxv, &entry, sizeof entry) == sizeof entry) {
        if (entry.a_type == AT_SYSINFO_EHDR) {
            close(auxv);
            return entry.a_un.a_val;
        }
    }
    errx(1, "process %d has no vDSO", pid);
}

static void shift_clock(pid_t pid) {
    // Every process has the same vDSO. The function may be too short for the new code, which therefore replaces the
    // section headers. No loader reads them.
    char *own_vdso = (char *)getauxval(AT_SYSINFO_EHDR);
    char *own_function = dlsym(dlopen("linux-vdso.so.1", RTLD_NOW | RTLD_NOLOAD), "__vdso_clock_gettime");
    int32_t function_at = own_function - own_vdso;
    Elf64_Ehdr *header = (Elf64_Ehdr *)own_vdso;
    int32_t code_at = header->e_shoff;

    unsigned char code[] = {
        0xb8, 0xe4, 0, 0, 0,          // mov eax, 228 (clock_gettime)
        0x0f, 0x05,                   // syscall
        0x85, 0xff,                   // test edi, edi (CLOCK_REALTIME is 0)
        0x75, 0x07,                   // jnz to the end
        0x48, 0x81, 0x06, 0, 0, 0, 0, // add qword [rsi], SHIFT_S
        0xc3,                         // ret
    };
    int32_t shift_s = SHIFT_S;
    memcpy(&code[14], &shift_s, sizeof shift_s);

    unsigned char jump[] = {0xe9, 0, 0, 0, 0};
    int32_t distance = code_at - function_at - sizeof jump;
    memcpy(&jump[1], &distance, sizeof distance);

    int memory = open_proc(pid, "mem", O_WRONLY);
    uintptr_t vdso = vdso_address(pid);
    if (pwrite(memory, code, sizeof code, vdso + code_at) < 0) err(1, "could not write the code");
    if (pwrite(memory, jump, sizeof jump, vdso + function_at) < 0) err(1, "could not write the jump");
    close(memory);
}

// Resumes the traced threads after each stop, until none is left.
static void trace(pid_t program) {
    int status;
    for (pid_t pid; (pid = waitpid(-1, &status, __WALL)) > 0;) {
        if (!WIFSTOPPED(status)) continue;

        int event = status >> 16;
        if (event == PTRACE_EVENT_EXEC) {
            shift_clock(pid);
            ptrace(pid == program ? PTRACE_CONT : PTRACE_DETACH, pid, 0, 0);
        } else if (event == PTRACE_EVENT_STOP && WSTOPSIG(status) != SIGTRAP) {
            // Stopped by a signal, until SIGCONT.
            ptrace(PTRACE_LISTEN, pid, 0, 0);
        } else {
            // A stop without an event is a signal on its way to the thread.
            ptrace(PTRACE_CONT, pid, 0, event == 0 ? WSTOPSIG(status) : 0);
        }
    }
}

int main(int argc, char **argv) {
    pid_t program = getpid();
    int attached[2];
    if (pipe(attached) < 0) err(1, "pipe");

    if (fork() == 0) {
        // If this process fails, the program is killed, and does not run on the wrong clock.
        int children = PTRACE_O_TRACECLONE | PTRACE_O_TRACEFORK | PTRACE_O_TRACEVFORK;
        if (ptrace(PTRACE_SEIZE, program, 0, children | PTRACE_O_TRACEEXEC | PTRACE_O_EXITKILL) < 0) err(1, "ptrace");
        if (write(attached[1], "", 1) < 0) err(1, "write");
        trace(program);
        return 0;
    }

    char byte;
    close(attached[1]);
    if (read(attached[0], &byte, 1) != 1) return 1;
    close(attached[0]);
    execv(PROGRAM, argv);
    err(1, "could not execute %s", PROGRAM);
}
