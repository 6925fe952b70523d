/* The guest's use of its TPM, for the argument vmpool.seal. guest.c includes this file.

   The commands are those of the TPM 2.0 Library Specification, part 3. They go through the Command
   Response Buffer interface. The firmware has started the TPM, and the owner has no password. */

enum { TPM_LOCALITY = 0xfed40008, TPM_REQUEST = 0xfed40040, TPM_START = 0xfed4004c, TPM_BUFFER = 0xfed40080 };
enum { TPM_EVICT_CONTROL = 0x120, TPM_CREATE_PRIMARY = 0x131, TPM_UNSEAL = 0x15e };
enum { TPM_OWNER = 0x40000001, TPM_PASSWORD = 0x40000009, TPM_HEADER = 10 };
static const uint32_t TPM_SECRET = 0x81000001;
static volatile uint8_t *const tpm_buffer = (volatile uint8_t *)TPM_BUFFER;
static uint32_t tpm_length;

static void tpm_put(uint32_t value, int size) {
    while (size--)
        tpm_buffer[tpm_length++] = value >> 8 * size;
}

static uint32_t tpm_get(int offset) {
    uint32_t value = 0;
    for (int i = 0; i < 4; i++)
        value = value << 8 | tpm_buffer[offset + i];
    return value;
}

/* Begin a command with one or two handles, and an empty password for the first. */
static void tpm_begin(uint32_t code, uint32_t handle, uint32_t second) {
    *(volatile uint32_t *)TPM_LOCALITY = 1;
    *(volatile uint32_t *)TPM_REQUEST = 1;
    tpm_length = 0;
    tpm_put(0x8002, 2), tpm_put(0, 4), tpm_put(code, 4), tpm_put(handle, 4);
    if (second)
        tpm_put(second, 4);
    tpm_put(9, 4), tpm_put(TPM_PASSWORD, 4), tpm_put(0, 4), tpm_put(0, 1);
}

/* Execute the command, and return whether it has succeeded. */
static bool tpm_execute(void) {
    uint32_t size = tpm_length;
    tpm_length = 2;
    tpm_put(size, 4);
    *(volatile uint32_t *)TPM_START = 1;
    while (*(volatile uint32_t *)TPM_START & 1)
        ;
    return !tpm_get(6);
}

static bool tpm_seal(uint32_t secret) {
    tpm_begin(TPM_CREATE_PRIMARY, TPM_OWNER, 0);
    tpm_put(8, 2), tpm_put(0, 2), tpm_put(4, 2), tpm_put(secret, 4);
    /* Sealed data with a SHA-256 name, which cannot leave this TPM, and has no policy. */
    tpm_put(14, 2), tpm_put(0x0008000b, 4), tpm_put(0x452, 4), tpm_put(0, 2), tpm_put(0x10, 2), tpm_put(0, 2);
    tpm_put(0, 2), tpm_put(0, 4);
    if (!tpm_execute())
        return false;
    tpm_begin(TPM_EVICT_CONTROL, TPM_OWNER, tpm_get(TPM_HEADER));
    tpm_put(TPM_SECRET, 4);
    return tpm_execute();
}

static void unseal_or_seal(void) {
    uint32_t secret;
    tpm_begin(TPM_UNSEAL, TPM_SECRET, 0);
    if (tpm_execute()) {
        secret = tpm_get(TPM_HEADER + 6);
        print("tpm: unsealed ");
    } else {
        asm volatile("rdtsc" : "=a"(secret)::"edx");
        print(tpm_seal(secret) ? "tpm: sealed " : "tpm: cannot seal ");
    }
    print_number(secret);
    print("\n");
}
