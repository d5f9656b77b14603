// bcryptprimitives.dll, which Rust's standard library needs and Wine 8 lacks.

unsigned char __stdcall SystemFunction036(void *bytes, unsigned long count);

__declspec(dllexport) int __stdcall ProcessPrng(void *bytes, unsigned long long count) {
    return SystemFunction036(bytes, count);
}

int __stdcall DllMainCRTStartup(void *library, unsigned reason, void *reserved) {
    return 1;
}
