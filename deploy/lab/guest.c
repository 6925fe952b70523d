/* The lab's guest: a bare-metal PC program that boots in a fraction of a second, even under
   emulation.

   Every second, it writes its hardware configuration to the serial console, so that each effect of
   the pool on the guest can be observed from outside:

     tick 12 cpus=1 mem=97152 blocks=vda nics=eth0

   The counter starts at 1 on each boot and only increases. If it continues after a migration or a
   resume, the same guest is still running. If it restarts, the guest has booted. mem is in KiB, and
   excludes the memory in the balloon.

   The guest echoes console input, releases unplugged devices, and powers off when its power button
   is pressed. It reacts to an NMI and to the SysRq keys b, c and h as Linux does.

   Kernel command line arguments:
     vmpool.tick_ms=N   the interval between ticks, instead of one second
     vmpool.mark=TEXT   print each disk's content when the disk is first seen, and write TEXT and
                        the tick number to the disk on each tick
     vmpool.spread=1    also write the mark to a second location, which advances by seven blocks of
                        64 KiB on each tick
     vmpool.check=N     write one numbered record per tick to the first disk, in a ring of N blocks of
                        64 KiB, and print "record 57" when the write has completed. Each tick first
                        reads the whole ring, and prints "wrong block 3: 41" for a block with an
                        unexpected record. After a boot, continue after the highest record
     vmpool.owner=N     a number that distinguishes these records from those of other guests
     vmpool.burn=1      use the whole CPU between ticks, instead of halting it
     vmpool.fill=N      write to each page of N MiB of memory, which a migration must then transfer
     vmpool.writes=N    instead of ticking, write pages continuously to the first N MiB of the first
                        disk, alternating between sequential and random offsets. Every second, print
                        "wrote 812 longest=14": the number of writes, and the longest latency in ms
     vmpool.sends=N     instead of ticking, send N frames of 1 KiB from the first NIC to the second,
                        18 times per second. Every second, print "received 64": the frames that arrived
     vmpool.seal=1      at boot, print "tpm: unsealed N" with the secret in the TPM. If it has none, seal
                        a random one, and print "tpm: sealed N" (guest_tpm.c)
     vmpool.commands=1  instead of ticking, execute the commands of `vmpool validate`
                        (guest_commands.c). The boot sector (guest_boot.S) passes this argument

   The guest supports only QEMU's machine type pc (i440FX), whose devices have fixed I/O ports, and
   the legacy virtio interface. */

#include <stdbool.h>
#include <stdint.h>

enum {
    COM1 = 0x3f8,
    PIT = 0x40,
    KEYBOARD = 0x60,
    PANIC = 0x505, /* pvpanic */
    RESET = 0xcf9,
    PCI = 0xcf8,
    HOTPLUG = 0xae00, /* docs/specs/acpi_pci_hotplug of QEMU */
    CPUS = 0xaf00, /* docs/specs/acpi_cpu_hotplug */
    /* An I/O port range that the firmware leaves unused, for hot-plugged devices. */
    PLUGGED_IO = 0xe000,
};
enum { TPM_INTERFACE = 0xfed40030, TPM_2 = 1 };
enum { SLOTS = 32, SECTOR = 512, PAGE = 4096, MIB = 1 << 20 };
enum { SPREAD = 1024, SPREAD_BLOCK = 64 << 10 };
enum { NIC = 0x10001af4, DISK = 0x10011af4, BALLOON = 0x10021af4 };
enum { POWER_BUTTON = 0x100, POWER_OFF = 0x2000 };
/* The memory layout above this program: two virtqueues for each PCI slot, large enough for the 1,024
   entries that QEMU 10 requires, followed by the area that vmpool.fill writes to. */
enum { QUEUES = 2 * MIB, QUEUE_SIZE = 8 * PAGE, FILLED = 4 * MIB };

static inline void out8(uint16_t port, uint8_t value) { asm volatile("outb %0, %1" ::"a"(value), "Nd"(port)); }
static inline void out16(uint16_t port, uint16_t value) { asm volatile("outw %0, %1" ::"a"(value), "Nd"(port)); }
static inline void out32(uint16_t port, uint32_t value) { asm volatile("outl %0, %1" ::"a"(value), "Nd"(port)); }

static inline uint8_t in8(uint16_t port) {
    uint8_t value;
    asm volatile("inb %1, %0" : "=a"(value) : "Nd"(port));
    return value;
}
static inline uint16_t in16(uint16_t port) {
    uint16_t value;
    asm volatile("inw %1, %0" : "=a"(value) : "Nd"(port));
    return value;
}
static inline uint32_t in32(uint16_t port) {
    uint32_t value;
    asm volatile("inl %1, %0" : "=a"(value) : "Nd"(port));
    return value;
}

/* --- console output and command line arguments */

static const char *command_line;
static bool is_serving; /* whether console input consists of commands */

static void print_byte(char byte) {
    while (!(in8(COM1 + 5) & 0x20)) {
    }
    out8(COM1, byte);
}

static bool has_input(void) {
    return (in8(COM1 + 5) & 0x81) == 1; /* all bits are set if the port does not exist */
}

static void print(const char *text) {
    for (; *text; text++) {
        if (*text == '\n')
            print_byte('\r');
        print_byte(*text);
    }
}

static char *format_number(char *end, uint32_t number) {
    do
        *--end = '0' + number % 10;
    while (number /= 10);
    return end;
}

static void print_number(uint32_t number) {
    char text[11];
    text[10] = 0;
    print(format_number(text + 10, number));
}

/* Return a pointer to an argument's value, or 0 if the argument is missing. The value ends at a
   space or at the end of the command line. */
static const char *argument(const char *name) {
    for (const char *word = command_line; *word; word++) {
        const char *a = word, *b = name;
        while (*b && *a == *b)
            a++, b++;
        if (!*b && *a == '=')
            return a + 1;
    }
    return 0;
}

static uint32_t number(const char *name, uint32_t fallback) {
    const char *text = argument(name);
    if (!text)
        return fallback;
    uint32_t value = 0;
    for (; *text >= '0' && *text <= '9'; text++)
        value = 10 * value + *text - '0';
    return value;
}

/* --- CPU and interrupts */

static volatile uint32_t interrupts; /* timer interrupts so far, 18.2 per second */
static volatile bool has_nmi;
static uint16_t power; /* the ACPI PM1 status port, followed by the enable port and the timer */

/* Advance the uptime by the ACPI timer, which counts 715,909 times in 200 ms and stands still while
   the VM is stopped. Its 24 bits wrap around every 4.7 s. Interrupts must be disabled. */
static uint32_t update_uptime_ms(void) {
    static uint32_t last, fraction, ms;
    uint32_t now = in32(power + 8);
    fraction += ((now - last) & 0xffffff) * 200;
    last = now;
    ms += fraction / 715909;
    fraction %= 715909;
    return ms;
}

static uint32_t read_uptime_ms(void) {
    asm volatile("cli" ::: "memory");
    uint32_t ms = update_uptime_ms();
    asm volatile("sti" ::: "memory");
    return ms;
}

struct frame;

static void panic(const char *reason) {
    print("Kernel panic - not syncing: ");
    print(reason);
    print("\n");
    out8(PANIC, 1);
    for (;;)
        asm volatile("cli; hlt");
}

__attribute__((interrupt)) static void on_exception(struct frame *frame) {
    (void)frame;
    panic("exception");
}

__attribute__((interrupt)) static void on_nmi(struct frame *frame) {
    (void)frame;
    has_nmi = true;
}

__attribute__((interrupt)) static void on_timer(struct frame *frame) {
    (void)frame;
    interrupts++;
    if (is_serving)
        update_uptime_ms();
    out8(0x20, 0x20);
}

/* Acknowledge an interrupt whose only purpose is to end a halt, or a spurious one. */
__attribute__((interrupt)) static void on_wake_up(struct frame *frame) {
    (void)frame;
    out8(0x20, 0x20);
}

struct gate {
    uint16_t low, selector, flags, high;
};
struct __attribute__((packed)) table {
    uint16_t limit;
    const void *address;
};

static void set_up_interrupts(void) {
    static const uint64_t segments[] = {0, 0x00cf9a000000ffff, 0x00cf92000000ffff};
    static struct gate gates[40];
    for (int i = 0; i < 40; i++) {
        uint32_t address = (uint32_t)(i == 2 ? on_nmi : i == 32 ? on_timer : i > 32 ? on_wake_up : on_exception);
        gates[i] = (struct gate){address, 8, 0x8e00, address >> 16};
    }
    const struct table gdt = {sizeof segments - 1, segments}, idt = {sizeof gates - 1, gates};
    asm volatile("lgdt %0; lidt %1; ljmp $8, $1f; 1:" ::"m"(gdt), "m"(idt));
    asm volatile("mov %0, %%ds; mov %0, %%es; mov %0, %%ss" ::"r"(16));
    /* Map the interrupt controllers to vector 32 and above, and mask all lines except the timer. */
    const uint8_t words[][2] = {{0x11, 0x11}, {32, 40}, {4, 2}, {1, 1}, {0xfe, 0xff}};
    for (int i = 0; i < 5; i++) {
        out8(i ? 0x21 : 0x20, words[i][0]);
        out8(i ? 0xa1 : 0xa0, words[i][1]);
    }
    out8(PIT + 3, 0x34);
    out8(PIT, 0);
    out8(PIT, 0);
    asm volatile("sti");
}

/* --- devices on the PCI bus */

static uint32_t read_pci(int slot, int function, int offset) {
    out32(PCI, 0x80000000u | slot << 11 | function << 8 | offset);
    return in32(PCI + 4);
}

static void write_pci(int slot, int offset, uint32_t value) {
    out32(PCI, 0x80000000u | slot << 11 | offset);
    out32(PCI + 4, value);
}

/* The legacy virtio interface: a device's I/O ports relative to its base port, and its virtqueue.
   */
enum { OFFERED = 0, FEATURES = 4, QUEUE_PAGE = 8, QUEUE_LENGTH = 12, QUEUE_SELECT = 14, QUEUE_NOTIFY = 16, STATUS = 18, CONFIG = 20 };
enum { RESET_DEVICE = 0, DRIVER_FOUND = 3, DRIVER_OK = 7 };
enum { DISK_READ = 0, DISK_WRITE = 1, DISK_FLUSH = 4, DISK_GET_ID = 8, FEATURE_READ_ONLY = 1 << 5, FEATURE_FLUSH = 1 << 9 };

struct descriptor {
    uint32_t address, address_high, size;
    uint16_t flags, next;
};
enum { HAS_NEXT = 1, IS_DEVICE_WRITABLE = 2 };

struct ring {
    uint16_t flags, count, entries[];
};

struct device {
    uint16_t io, queue, length;
    struct descriptor *descriptors;
    struct ring *requests;
    volatile struct ring *done;
};
/* The first virtqueue of each device, and the second one of a NIC, through which it sends. */
static struct device devices[SLOTS], senders[SLOTS];

static void set_up_queue(struct device *device, uint16_t io, uint16_t queue, uint32_t memory) {
    out16(io + QUEUE_SELECT, queue);
    uint16_t length = in16(io + QUEUE_LENGTH);
    uint32_t requests = memory + length * sizeof(struct descriptor);
    for (uint32_t *word = (uint32_t *)memory; word < (uint32_t *)(memory + QUEUE_SIZE); word++)
        *word = 0;
    uint32_t done = (requests + 2 * length + 6 + PAGE - 1) & -PAGE;
    if (done + 8 * length + 6 > memory + QUEUE_SIZE)
        panic("a device's queue is too long");
    *device = (struct device){io, queue, length, (struct descriptor *)memory, (struct ring *)requests, (struct ring *)done};
    out32(io + QUEUE_PAGE, memory / PAGE);
}

/* Return the device in this slot, initializing it on first use. */
static struct device *device_at(int slot) {
    struct device *device = &devices[slot];
    if (device->io)
        return device;
    if (!(read_pci(slot, 0, 0x10) & ~3u))
        write_pci(slot, 0x10, PLUGGED_IO + slot * 0x80);
    write_pci(slot, 4, 7); /* enable I/O ports, memory access and bus mastering */
    uint16_t io = read_pci(slot, 0, 0x10) & ~3u;
    out8(io + STATUS, RESET_DEVICE);
    out8(io + STATUS, DRIVER_FOUND);
    uint32_t kind = read_pci(slot, 0, 0);
    /* Without this feature, QEMU flushes a disk after each write. */
    out32(io + FEATURES, is_serving && kind == DISK ? FEATURE_FLUSH : 0);
    set_up_queue(device, io, 0, QUEUES + slot * QUEUE_SIZE);
    if (kind == NIC)
        set_up_queue(&senders[slot], io, 1, QUEUES + (SLOTS + slot) * QUEUE_SIZE);
    out8(io + STATUS, DRIVER_OK);
    return device;
}

static bool is_busy_waiting;

/* Pass the request that begins with this descriptor to the device. */
static void submit(struct device *device, uint16_t descriptor) {
    device->requests->entries[device->requests->count % device->length] = descriptor;
    asm volatile("" ::: "memory");
    device->requests->count++;
    asm volatile("" ::: "memory");
    out16(device->io + QUEUE_NOTIFY, device->queue);
}

/* Submit the request in the device's descriptors, and wait without a timeout until it completes. */
static void execute_request(struct device *device) {
    uint32_t submitted_at = interrupts;
    submit(device, 0);
    for (int polls = 0; device->done->count != device->requests->count; polls++)
        if (polls > 1000 && !is_busy_waiting && !(is_serving && interrupts == submitted_at))
            asm volatile("hlt"); /* until the timer's next interrupt */
    asm volatile("" ::: "memory");
}

static uint32_t disk_errors;

/* Execute a request of any type on a disk, and return whether it has succeeded. */
static bool request_disk(struct device *disk, uint32_t type, uint32_t sector, char *data, uint32_t size) {
    static uint32_t header[4];
    static volatile uint8_t status;
    bool is_write = type == DISK_WRITE;
    header[0] = type;
    header[2] = sector;
    disk->descriptors[0] = (struct descriptor){(uint32_t)header, 0, sizeof header, HAS_NEXT, size ? 1 : 2};
    disk->descriptors[1] = (struct descriptor){(uint32_t)data, 0, size, HAS_NEXT | (is_write ? 0 : IS_DEVICE_WRITABLE), 2};
    disk->descriptors[2] = (struct descriptor){(uint32_t)&status, 0, 1, IS_DEVICE_WRITABLE, 0};
    execute_request(disk);
    disk_errors += status != 0;
    return !status;
}

static void transfer(struct device *disk, bool is_write, uint32_t sector, char *data, uint32_t size) {
    if (!request_disk(disk, is_write ? DISK_WRITE : DISK_READ, sector, data, size) && !is_serving)
        print(is_write ? "disk: write error\n" : "disk: read error\n");
}

/* Write the mark and the tick number to a disk. For a new disk, first print its first sector. */
static void use_disk(int slot, char letter, const char *mark, uint32_t tick) {
    static char sector[SECTOR + 1];
    bool is_new = !devices[slot].io;
    struct device *disk = device_at(slot);
    if (is_new) {
        transfer(disk, false, 0, sector, SECTOR);
        for (char *end = sector; *end; end++)
            if (*end == '\n')
                *end = 0;
        print("disk vd");
        print_byte(letter);
        print(" holds: ");
        print(*sector ? sector : "nothing");
        print("\n");
    }
    if (in32(disk->io + OFFERED) & FEATURE_READ_ONLY) /* such as the cloud-init disk */
        return;
    char text[11], *next = sector;
    text[10] = 0;
    while (*mark && *mark != ' ')
        *next++ = *mark++;
    *next++ = ' ';
    for (const char *digit = format_number(text + 10, tick); *digit; digit++)
        *next++ = *digit;
    *next++ = '\n';
    while (next < sector + SECTOR)
        *next++ = 0;
    transfer(disk, true, 0, sector, SECTOR);
    if (argument("vmpool.spread"))
        transfer(disk, true, tick * 7 % SPREAD * (SPREAD_BLOCK / SECTOR), sector, SECTOR);
}

/* Return the record in a sector: 0 if it has none, or ~0 if it is damaged or has another owner. */
static uint32_t read_record(struct device *disk, uint32_t sector, uint32_t owner) {
    static uint32_t words[SECTOR / 4];
    transfer(disk, false, sector, (char *)words, SECTOR);
    owner = words[0] ? owner : 0;
    for (int i = 1; i < SECTOR / 4; i++)
        if (words[i] != (words[0] ^ owner))
            return ~0u;
    return words[0];
}

static void write_record(struct device *disk, uint32_t sector, uint32_t record, uint32_t owner) {
    static uint32_t words[SECTOR / 4];
    words[0] = record;
    for (int i = 1; i < SECTOR / 4; i++)
        words[i] = record ^ owner;
    transfer(disk, true, sector, (char *)words, SECTOR);
}

/* Verify the ring, and write the next record, as described for the argument vmpool.check. */
static void check_disk(struct device *disk, uint32_t blocks) {
    static uint32_t last;
    uint32_t owner = number("vmpool.owner", 0), step = SPREAD_BLOCK / SECTOR;
    bool has_booted = !last;
    for (uint32_t block = 0; has_booted && block < blocks; block++) {
        uint32_t record = read_record(disk, block * step, owner);
        last = record != ~0u && record > last ? record : last;
    }
    for (uint32_t age = 0; age < blocks; age++) {
        uint32_t block = (last + blocks - age) % blocks, record = read_record(disk, block * step, owner);
        if (record != (age < last ? last - age : 0)) {
            print("wrong block ");
            print_number(block);
            print(": ");
            print_number(record);
            print("\n");
        }
    }
    last++;
    write_record(disk, last % blocks * step, last, owner);
    print("record ");
    print_number(last);
    print("\n");
}

static uint64_t cycles(void) {
    uint32_t low, high;
    asm volatile("rdtsc" : "=a"(low), "=d"(high));
    return (uint64_t)high << 32 | low;
}

/* Write to a disk forever, as described for the argument vmpool.writes. */
static void write_forever(struct device *disk, uint32_t pages) {
    enum { INTERRUPTS = 18, MS = 989 };
    static char page[PAGE];
    is_busy_waiting = true;
    for (uint32_t count = 0, random = 1, before = 0;; before = count) {
        uint32_t started_at = interrupts;
        uint64_t first = cycles(), longest = 0;
        while (interrupts - started_at < INTERRUPTS) {
            uint64_t at = cycles();
            random = random * 1664525 + 1013904223;
            uint32_t page_index = count % 2 ? (random >> 8) % pages : count / 2 % pages;
            *(uint32_t *)page = ++count;
            transfer(disk, true, page_index * (PAGE / SECTOR), page, PAGE);
            if (cycles() - at > longest)
                longest = cycles() - at;
        }
        print("wrote ");
        print_number(count - before);
        print(" longest=");
        print_number((uint32_t)(longest >> 10) * MS / (uint32_t)(cycles() - first >> 10));
        print("\n");
    }
}

/* Inflate the balloon to the size that the host requests, with pages from the end of memory. Return
   that size in pages. */
static uint32_t fill_balloon(int slot, uint32_t pages) {
    static uint32_t page_numbers[PAGE / 4];
    struct device *balloon = device_at(slot);
    uint32_t wanted = in32(balloon->io + CONFIG), has = in32(balloon->io + CONFIG + 4);
    while (has < wanted) {
        uint32_t count = 0;
        while (count < PAGE / 4 && has < wanted)
            page_numbers[count++] = pages - ++has;
        balloon->descriptors[0] = (struct descriptor){(uint32_t)page_numbers, 0, 4 * count, 0, 0};
        execute_request(balloon);
    }
    out32(balloon->io + CONFIG + 4, wanted);
    return wanted;
}

/* Eject the devices that the host wants to unplug. */
static void release_devices(void) {
    out32(HOTPLUG + 16, 0);
    uint32_t unplugging = in32(HOTPLUG + 4);
    for (int slot = 0; slot < SLOTS; slot++)
        if (unplugging & 1u << slot)
            out32(HOTPLUG + 8, 1u << slot);
    for (int slot = 0; slot < SLOTS; slot++)
        if (read_pci(slot, 0, 0) == 0xffffffff)
            devices[slot].io = 0;
}

/* --- external events */

static void handle_key(uint8_t code) {
    enum { SYSRQ = 0x54, B = 0x30, C = 0x2e, H = 0x23, RELEASED = 0x80 };
    static bool is_sysrq;
    if (is_sysrq && code == B)
        out8(RESET, 6);
    if (is_sysrq && code == C)
        panic("sysrq triggered crash");
    if (is_sysrq && code == H)
        print("sysrq: HELP : reboot(b) crash(c)\n");
    if (code < RELEASED)
        is_sysrq = code == SYSRQ;
}

static bool is_burning_cpu;

/* Wait for the next interrupt, then handle all pending events. */
static void wait_for_events(void) {
    for (uint32_t seen = interrupts; is_burning_cpu && interrupts == seen;)
        ;
    if (!is_burning_cpu)
        asm volatile("hlt");
    if (in16(power) & POWER_BUTTON) {
        print("lab guest: power button\n");
        out16(power + 4, POWER_OFF);
    }
    if (has_nmi) {
        has_nmi = false;
        print("NMI received\n");
    }
    while (in8(KEYBOARD + 4) & 1)
        handle_key(in8(KEYBOARD));
    while (!is_serving && has_input())
        print_byte(in8(COM1));
}

/* --- status output */

static void print_devices(const char *title, uint32_t kind, const char *name, char first) {
    bool has_any = false;
    print(title);
    for (int slot = 0; slot < SLOTS; slot++)
        if (read_pci(slot, 0, 0) == kind) {
            print(has_any ? "," : "");
            print(name);
            print_byte(first++);
            has_any = true;
        }
    print(has_any ? "" : "-");
}

static uint32_t count_cpus(void) {
    uint32_t count = 0, cpu = 0;
    out32(CPUS, 0); /* switch older QEMU versions from the legacy interface */
    out8(CPUS + 5, 0);
    do {
        count += in8(CPUS + 4) & 1;
        out32(CPUS, ++cpu);
    } while (in32(CPUS + 8) == cpu);
    out32(CPUS, 0);
    return count;
}

static void do_tick(uint32_t tick, uint32_t memory_kib) {
    const char *mark = argument("vmpool.mark");
    uint32_t ballooned = 0;
    char letter = 'a';
    release_devices();
    for (int slot = 0; slot < SLOTS; slot++) {
        uint32_t kind = read_pci(slot, 0, 0);
        if (kind == DISK && letter == 'a' && argument("vmpool.check"))
            check_disk(device_at(slot), number("vmpool.check", 1)), letter++;
        else if (kind == DISK && mark)
            use_disk(slot, letter++, mark, tick);
        if (kind == BALLOON)
            ballooned = fill_balloon(slot, memory_kib / 4);
    }
    print("tick ");
    print_number(tick);
    print(" cpus=");
    print_number(count_cpus());
    print(" mem=");
    print_number(memory_kib - 4 * ballooned);
    print_devices(" blocks=", DISK, "vd", 'a');
    print_devices(" nics=", NIC, "eth", '0');
    print("\n");
}

#include "guest_commands.c"
#include "guest_tpm.c"

struct multiboot {
    uint32_t flags, lower_kib, upper_kib, boot_device;
    const char *command_line;
};

__attribute__((used)) static void run(const struct multiboot *boot) {
    command_line = boot->command_line;
    uint32_t memory_kib = boot->upper_kib + 1024;
    set_up_interrupts();
    out8(COM1 + 2, 0xc1); /* A 14-byte FIFO, so that no tick splits a typed word. */
    power = read_pci(1, 3, 0x40) & 0xffc0;
    out16(power + 2, POWER_BUTTON);
    if ((*(volatile uint32_t *)TPM_INTERFACE & 0xf) == TPM_2)
        print("lab guest: TPM 2\n");
    if (argument("vmpool.seal"))
        unseal_or_seal();
    if (argument("vmpool.commands"))
        serve_commands(memory_kib);
    if (argument("vmpool.sends"))
        send_forever(number("vmpool.sends", 0), memory_kib);
    is_burning_cpu = number("vmpool.burn", 0);
    for (uint32_t page = 0, pages = number("vmpool.fill", 0) * (MIB / PAGE); page < pages; page++)
        *(volatile uint32_t *)(FILLED + page * PAGE) = page + 1;
    for (int slot = 0; slot < SLOTS; slot++)
        if (argument("vmpool.writes") && read_pci(slot, 0, 0) == DISK)
            write_forever(device_at(slot), number("vmpool.writes", 0) * (MIB / PAGE));
    uint32_t pause = number("vmpool.tick_ms", 1000) * 91 / 5000;
    for (uint32_t tick = 1;; tick++) {
        uint32_t started_at = interrupts;
        do_tick(tick, memory_kib);
        do
            wait_for_events();
        while (interrupts - started_at < pause);
    }
}

/* The Multiboot header, which requests the memory size from the boot loader, and the entry point.
   */
asm(".section .init, \"ax\"\n"
    ".balign 4\n"
    ".long 0x1badb002, 2, -0x1badb004\n"
    ".globl _start\n"
    "_start: mov $stack + 8192, %esp\n"
    "push %ebx\n"
    "call run\n"
    ".local stack\n"
    ".comm stack, 8192, 16\n"
    ".text\n");
