/* Usage: mpirun all_reduce KIB TIMES [KIB TIMES ...]
 * Prints the mean time of an all-reduce of each size, in milliseconds. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>

static double mean_ms(const float *input, float *sum, int count, int times) {
    double started_at = MPI_Wtime();
    for (int time = 0; time < times; time++)
        MPI_Allreduce(input, sum, count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    return (MPI_Wtime() - started_at) * 1e3 / times;
}

int main(int argc, char **argv) {
    int rank;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    for (int at = 1; at + 1 < argc; at += 2) {
        int count = atoi(argv[at]) * 256, times = atoi(argv[at + 1]);
        float *input = malloc(count * sizeof *input), *sum = malloc(count * sizeof *sum);
        if (!input || !sum)
            MPI_Abort(MPI_COMM_WORLD, 1);
        for (int element = 0; element < count; element++)
            input[element] = 1;
        mean_ms(input, sum, count, times / 2);
        double ms = mean_ms(input, sum, count, times);
        if (rank == 0)
            printf("%f\n", ms);
        free(input);
        free(sum);
    }
    return MPI_Finalize();
}
